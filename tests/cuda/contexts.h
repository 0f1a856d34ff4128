// Errors, profiles, devices and contexts, and the checks that every call begins with.

#include <pthread.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <ucontext.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cmath>
#include <condition_variable>
#include <cstdarg>
#include <cstdint>
#include <cstdio>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <numeric>
#include <set>
#include <string_view>
#include <thread>
#include <vector>

#define EXPORT extern "C" __attribute__((visibility("default")))
#define TRY(call) \
    if (int failure = (call)) return failure

#define ERRORS(X)                                                                                  \
    X(INVALID_VALUE, 1) X(OUT_OF_MEMORY, 2) X(NOT_INITIALIZED, 3) X(NO_DEVICE, 100)                \
    X(INVALID_DEVICE, 101) X(INVALID_CONTEXT, 201) X(INVALID_PTX, 218) X(INVALID_HANDLE, 400)      \
    X(ILLEGAL_STATE, 401) X(NOT_FOUND, 500) X(NOT_READY, 600) X(ILLEGAL_ADDRESS, 700)              \
    X(HOST_MEMORY_ALREADY_REGISTERED, 712) X(HOST_MEMORY_NOT_REGISTERED, 713)                      \
    X(LAUNCH_FAILED, 719) X(NOT_PERMITTED, 800) X(NOT_SUPPORTED, 801)                              \
    X(STREAM_CAPTURE_UNSUPPORTED, 900) X(STREAM_CAPTURE_INVALIDATED, 901)                          \
    X(STREAM_CAPTURE_MERGE, 902) X(STREAM_CAPTURE_UNMATCHED, 903) X(STREAM_CAPTURE_UNJOINED, 904)  \
    X(STREAM_CAPTURE_ISOLATION, 905) X(STREAM_CAPTURE_IMPLICIT, 906) X(CAPTURED_EVENT, 907)        \
    X(STREAM_CAPTURE_WRONG_THREAD, 908)
#define AS_CONSTANT(name, code) name = code,
enum { SUCCESS, ERRORS(AS_CONSTANT) };

[[noreturn]] static void die(const char *format, ...) {
    va_list arguments;
    va_start(arguments, format);
    fputs("stand-in libcuda: ", stderr);
    vfprintf(stderr, format, arguments);
    fputs("\n", stderr);
    abort();
}

enum Trait {
    LENIENT, NO_GPU, BAD_PTX, NO_READ_ONLY, SLOW_REGISTRATION, SMALL_REGISTRATIONS, OTHER_ADDRESSES,
    PAGE_TABLES, WRONG_BYTES, BLIND, FREE_WAITS, ODD_TIMER,
};
constexpr std::string_view TRAITS[] = {
    "lenient", "no-device", "bad-ptx", "no-read-only", "slow-registration", "small-registrations",
    "other-addresses", "page-tables", "wrong-bytes", "blind", "free-waits", "odd-timer",
};

static unsigned profile_of(const char *text) {
    unsigned traits = 0;
    for (std::string_view rest = text ? text : ""; !rest.empty();) {
        auto word = rest.substr(0, rest.find(','));
        auto found = std::ranges::find(TRAITS, word);
        if (found == std::end(TRAITS)) die("unknown word in the profile '%s'", text);
        traits |= 1u << (found - TRAITS);
        rest.remove_prefix(std::min(rest.size(), word.size() + 1));
    }
    return traits;
}

static const unsigned profile = profile_of(getenv("MNEME_CUDA_PROFILE"));
static bool has(Trait trait) { return profile >> trait & 1; }

static struct {
    std::atomic<long long> launches, graph_launches, kernels, waits, held_reads, misuses;
} counts;
static thread_local long long own_waits;

// Reports something that the manual forbids, and returns the real driver's error for it.
static int misuse(int error, const char *call, const char *what) {
    if (!has(LENIENT)) die("%s: %s", call, what);
    fprintf(stderr, "stand-in libcuda: %s: %s\n", call, what);
    counts.misuses++;
    return error;
}

static uint64_t monotonic_ns() {
    timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1'000'000'000ull + now.tv_nsec;
}

// Shared state is never destroyed, because streams still run while the process exits.
template <class T> static T &forever() { return *new T; }

using Guard = std::unique_lock<std::mutex>;
// Guards all shared state. Nobody holds it while running a stream's work.
static std::mutex state;
// What a slow registration holds. Every call passes through it, but no stream does.
static std::mutex driver_lock;

struct Stream;
struct Context {
    std::atomic<int> sticky_error;
    Stream *default_stream;
};
constexpr int DEVICES = 2;
static Context contexts[DEVICES];
static std::atomic<bool> is_initialized, is_forked;
static thread_local bool is_stream_thread;

// Has no destructor, so that other destructors of a thread may still call the driver.
static thread_local struct {
    Context *items[64];
    int size;
    bool empty() const { return size == 0; }
} context_stack;

static Context *current() { return context_stack.items[context_stack.size - 1]; }

static int enter_driver(const char *call) {
    if (is_forked) return misuse(NOT_INITIALIZED, call, "called in a forked child");
    if (!is_initialized) return misuse(NOT_INITIALIZED, call, "called before cuInit");
    if (is_stream_thread) return misuse(NOT_PERMITTED, call, "called by a callback");
    Guard passing(driver_lock);
    return SUCCESS;
}

static int enter_context(const char *call) {
    TRY(enter_driver(call));
    if (context_stack.empty()) return misuse(INVALID_CONTEXT, call, "no context is current");
    return current()->sticky_error;
}

#define ENTER()                   \
    TRY(enter_context(__func__)); \
    Guard guard(state)

static int enter_device(const char *call, int device) {
    TRY(enter_driver(call));
    return device >= 0 && device < DEVICES ? SUCCESS : INVALID_DEVICE;
}

EXPORT int cuInit(unsigned) {
    if (has(NO_GPU)) return NO_DEVICE;
    if (!is_initialized.exchange(true)) pthread_atfork(nullptr, nullptr, [] { is_forked = true; });
    return enter_driver(__func__);
}

EXPORT int cuDriverGetVersion(int *version) {
    *version = 13000;
    return SUCCESS;
}

EXPORT int cuGetErrorName(int error, const char **name) {
#define AS_CASE(known, code) \
    case code: *name = "CUDA_ERROR_" #known; return SUCCESS;
    switch (error) {
        ERRORS(AS_CASE)
    case SUCCESS: *name = "CUDA_SUCCESS"; return SUCCESS;
    default: *name = nullptr; return INVALID_VALUE;
    }
}

EXPORT int cuDeviceGetCount(int *count) {
    *count = DEVICES;
    return enter_driver(__func__);
}

EXPORT int cuDeviceGet(int *device, int ordinal) {
    *device = ordinal;
    return enter_device(__func__, ordinal);
}

EXPORT int cuDeviceGetName(char *name, int length, int device) {
    snprintf(name, length, "Stand-in GPU");
    return enter_device(__func__, device);
}

EXPORT int cuDeviceGetAttribute(int *value, int attribute, int device) {
    TRY(enter_device(__func__, device));
    switch (attribute) {
    case 16: *value = 4; break;  // Multiprocessors.
    case 75: *value = 9; break;  // The compute capability, major
    case 76: *value = 0; break;  // and minor.
    case 100: *value = has(PAGE_TABLES); break;
    case 113: *value = !has(NO_READ_ONLY); break;
    default: die("cuDeviceGetAttribute: the stand-in lacks attribute %d", attribute);
    }
    return SUCCESS;
}

EXPORT int cuDevicePrimaryCtxRetain(Context **context, int device) {
    TRY(enter_device(__func__, device));
    *context = &contexts[device];
    return SUCCESS;
}

static int push_context(const char *call, Context *context) {
    if (context < contexts || context >= contexts + DEVICES)
        return misuse(INVALID_CONTEXT, call, "this is no context");
    if (context_stack.size == std::ssize(context_stack.items)) die("%s: nothing is popped", call);
    context_stack.items[context_stack.size++] = context;
    return SUCCESS;
}

EXPORT int cuCtxPushCurrent_v2(Context *context) {
    TRY(enter_driver(__func__));
    return push_context(__func__, context);
}

EXPORT int cuCtxPopCurrent_v2(Context **context) {
    TRY(enter_driver(__func__));
    if (context_stack.empty()) return misuse(INVALID_CONTEXT, __func__, "no context is current");
    if (context) *context = current();
    context_stack.size--;
    return SUCCESS;
}

EXPORT int cuCtxSetCurrent(Context *context) {
    TRY(enter_driver(__func__));
    if (!context_stack.empty()) context_stack.size--;
    return context ? push_context(__func__, context) : SUCCESS;
}

EXPORT int cuCtxGetCurrent(Context **context) {
    *context = context_stack.empty() ? nullptr : current();
    return enter_driver(__func__);
}

// A number below `bound`, from this thread's sequence (SplitMix64).
static size_t random_below(size_t bound) {
    static const char *seed = getenv("MNEME_CUDA_SEED");
    static thread_local uint64_t position = seed ? strtoull(seed, nullptr, 10) : 0;
    uint64_t bits = position += 0x9e3779b97f4a7c15;
    bits = (bits ^ bits >> 30) * 0xbf58476d1ce4e5b9;
    bits = (bits ^ bits >> 27) * 0x94d049bb133111eb;
    return (bits ^ bits >> 31) % bound;
}

static std::vector<unsigned> shuffled(unsigned count) {
    std::vector<unsigned> order(count);
    std::iota(order.begin(), order.end(), 0);
    for (; count > 1; count--) std::swap(order[count - 1], order[random_below(count)]);
    return order;
}
