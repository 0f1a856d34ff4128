// The host's build of the kernel. A block is a few fibers, which take turns between barriers.

using Word = unsigned long long;
constexpr unsigned MAX_FIBERS = 3;
constexpr size_t STACK_BYTES = 128 << 10;

struct Fiber {
    ucontext_t registers;
    bool has_ended;
    char stack[STACK_BYTES];
};

// What a stream's thread needs to run kernels.
struct Processor {
    ucontext_t scheduler;
    Fiber fibers[MAX_FIBERS];
    const void *argument;
    // The registrations that the running kernel has used.
    std::vector<std::shared_ptr<Registration>> used;
    // What a blind kernel has read so far.
    std::map<const Word *, Word> seen;
};
static thread_local std::unique_ptr<Processor> processor;
static thread_local struct { unsigned x; } threadIdx, blockIdx, blockDim, gridDim;
static std::atomic<bool> reads_are_held;

static void __syncthreads() {
    swapcontext(&processor->fibers[threadIdx.x].registers, &processor->scheduler);
}

[[noreturn]] static void end_context(int error) {
    current()->sticky_error = error;
    setcontext(&processor->scheduler);
    abort();
}

[[noreturn]] static void fault(const char *what) {
    end_context(misuse(ILLEGAL_ADDRESS, "a kernel", what));
}

static Registration &registration_of(const Word *address) {
    if (uintptr_t(address) % 8) fault("a word of host memory is not aligned");
    auto holds = [=](auto &registration) {
        return uintptr_t(address) - registration->device < registration->bytes;
    };
    for (auto &registration : processor->used) {
        if (!holds(registration)) continue;
        if (registration->has_ended) fault("host memory was unregistered while it was in use");
        return *registration;
    }
    {
        Guard guard(state);
        for (auto &[_, registration] : registrations)
            if (holds(registration)) return *processor->used.emplace_back(registration);
    }
    fault("host memory is not registered, or no longer");
}

static void stand_still() {
    counts.held_reads++;
    while (reads_are_held) usleep(200);
    counts.held_reads--;
}

// A page that holds only zeros counts as punched.
static bool is_hole(const char *host) {
    const char *page = host - uintptr_t(host) % PAGE;
    return !page[0] && !memcmp(page, page + 1, PAGE - 1);
}

static Word host_load(const Word *address) {
    if (reads_are_held && registration_of(address).is_read_only) stand_still();
    Registration &registration = registration_of(address);
    size_t offset = uintptr_t(address) - registration.device;
    Word value = __atomic_load_n((Word *)(registration.host + offset), __ATOMIC_ACQUIRE);
    if (!value && registration.pinned) {
        Word pinned = *(Word *)(registration.pinned.get() + offset);
        if (pinned && is_hole(registration.host + offset)) value = pinned;
    }
    if (registration.is_read_only) return value ^ (has(WRONG_BYTES) && offset >= PAGE);
    return has(BLIND) ? processor->seen.try_emplace(address, value).first->second : value;
}

static void host_store(Word *address, Word value) {
    Registration &registration = registration_of(address);
    if (registration.is_read_only) fault("a store to memory that is registered as read-only");
    processor->seen.erase(address);
    Word *word = (Word *)(registration.host + (uintptr_t(address) - registration.device));
    __atomic_store_n(word, value, __ATOMIC_RELEASE);
}

static const uint64_t loaded_ns = monotonic_ns();

static Word timer_ns() {
    Word elapsed = monotonic_ns() - loaded_ns;
    if (has(ODD_TIMER)) return (elapsed - elapsed / 5000) >> 17 << 17;
    return elapsed + 1'700'000'000'000'000'000;
}

// A waiting kernel sleeps at least 20 us, to leave its core to the thread that it waits for.
static inline void __nanosleep(unsigned ns) { usleep(std::max(ns / 1000, 20u)); }
static inline void __trap() { end_context(LAUNCH_FAILED); }
static inline void __threadfence() { std::atomic_thread_fence(std::memory_order_seq_cst); }
static inline void __threadfence_system() { __threadfence(); }
static inline float __uint_as_float(unsigned bits) { return std::bit_cast<float>(bits); }
static inline unsigned __float_as_uint(float value) { return std::bit_cast<unsigned>(value); }
static inline float of_f16(unsigned short bits) { return std::bit_cast<_Float16>(bits); }
static inline unsigned short f16_of(float value) {
    return std::bit_cast<unsigned short>(_Float16(value));
}
static inline Word atomicAdd(Word *at, Word value) { return std::atomic_ref(*at).fetch_add(value); }
static inline Word atomicExch(Word *at, Word value) { return std::atomic_ref(*at).exchange(value); }
static inline Word atomicCAS(Word *at, Word expected, Word value) {
    std::atomic_ref(*at).compare_exchange_strong(expected, value);
    return expected;
}
static inline Word atomicMin(Word *at, Word value) {
    Word old = std::atomic_ref(*at).load();
    while (value < old && !std::atomic_ref(*at).compare_exchange_weak(old, value)) {}
    return old;
}

#define __global__
#define __device__
#define __grid_constant__
#define __shared__ static thread_local
#define __launch_bounds__(threads)
// In a namespace, so that the kernel may use any name.
namespace kernel {
#include "../../client/gpu/src/kernel.cu"
}

static void run_fiber() {
    kernel::lookup(*(const kernel::Call *)processor->argument);
    processor->fibers[threadIdx.x].has_ended = true;
}

static void start_fiber(Fiber &fiber) {
    getcontext(&fiber.registers);
    fiber.registers.uc_stack = {.ss_sp = fiber.stack, .ss_size = STACK_BYTES};
    fiber.registers.uc_link = &processor->scheduler;
    fiber.has_ended = false;
    makecontext(&fiber.registers, run_fiber, 0);
}

static void run_block() {
    for (unsigned thread = 0; thread < blockDim.x; thread++) start_fiber(processor->fibers[thread]);
    for (unsigned running = blockDim.x; running;) {
        for (unsigned thread : shuffled(blockDim.x)) {
            Fiber &fiber = processor->fibers[thread];
            if (fiber.has_ended) continue;
            if (current()->sticky_error) return;
            threadIdx.x = thread;
            swapcontext(&processor->scheduler, &fiber.registers);
            running -= fiber.has_ended;
        }
    }
}

static void run_kernel(const kernel::Call &call, unsigned blocks, unsigned threads) {
    if (!processor) processor = std::make_unique<Processor>();
    processor->argument = &call;
    gridDim.x = blocks;
    blockDim.x = 1 + random_below(std::min(threads, MAX_FIBERS));
    for (unsigned block : shuffled(blocks)) {
        blockIdx.x = block;
        run_block();
    }
    processor->used.clear();
    processor->seen.clear();
    counts.kernels++;
}

// A module and its function are both named by the context that has loaded them.
EXPORT int cuModuleLoadData(Context **module, const char *ptx) {
    ENTER();
    TRY(check_unsafe(__func__));
    if (has(BAD_PTX) || !strstr(ptx, ".entry lookup")) return INVALID_PTX;
    *module = current();
    return SUCCESS;
}

EXPORT int cuModuleGetFunction(Context **function, Context *module, const char *name) {
    ENTER();
    *function = module;
    return strcmp(name, "lookup") ? NOT_FOUND : SUCCESS;
}

EXPORT int cuLaunchKernel(Context *function, unsigned blocks, unsigned blocks_y, unsigned blocks_z,
                          unsigned threads, unsigned threads_y, unsigned threads_z, unsigned,
                          Stream *handle, void **arguments, void **) {
    ENTER_STREAM(handle);
    if (function != current() || stream->context != current())
        return misuse(INVALID_HANDLE, __func__, "the function or stream is of another context");
    bool is_flat = blocks_y * blocks_z * threads_y * threads_z == 1;
    if (!is_flat || !blocks || blocks > INT32_MAX || !threads || threads > 1024)
        return misuse(INVALID_VALUE, __func__, "the grid or the block is empty or too large");
    static_assert(sizeof(kernel::Call) <= 4096);
    auto call = *(const kernel::Call *)arguments[0];
    counts.launches++;
    return submit(__func__, stream, [=] { run_kernel(call, blocks, threads); });
}

struct KernelNode {
    Context *function;
    unsigned grid[3], block[3], shared_bytes;
    void **arguments, **extra;
};

// The handle of a node is its number, counted from 1.
EXPORT int cuGraphAddKernelNode(size_t *node, Graph *graph, const size_t *after, size_t count,
                                const KernelNode *given) {
    ENTER();
    if (!graphs.contains(graph) || given->function != current() || !after != !count)
        return misuse(INVALID_VALUE, __func__, "wrong graph, function or dependencies");
    auto call = *(const kernel::Call *)given->arguments[0];
    auto &nodes = graph->content->nodes;
    nodes.push_back({[call, own = *given] { run_kernel(call, own.grid[0], own.block[0]); }, {}});
    while (count--) nodes.back().after.insert(after[count] - 1);
    *node = nodes.size();
    return SUCCESS;
}
