// The devices cuda:0 and cuda:1 for a build of torch that has none. stand_in_gpus.py loads this.
//
// Their tensors are in host memory, and their operators run on the CPU. What a program could notice
// of a real GPU is kept: tensors of different devices do not mix, some calls make the host wait, and
// a non-blocking copy to the host has its values only after such a wait.
//
// Streams, events and graphs are those of the stand-in driver (tests/cuda), so other libraries can
// launch on them. An operator first lets its stream run empty, which does not count as a wait.
// A graph knows its tensors only by their addresses, and memory is spoilt when it is freed.

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/InferenceMode.h>
#include <c10/util/ScopeExit.h>
#include <c10/util/strides.h>
#include <torch/library.h>

#include <atomic>
#include <cmath>
#include <cstring>
#include <functional>
#include <mutex>
#include <thread>
#include <utility>
#include <vector>

// Python reads the fields in this order.
struct Counts {
    std::atomic<int64_t> waits, kernels, bytes_to_device, bytes_to_host, bytes_allocated;
};

extern "C" {
Counts counts;

int cuInit(unsigned);
int cuDevicePrimaryCtxRetain(void**, int);
int cuCtxPushCurrent_v2(void*);
int cuCtxPopCurrent_v2(void**);
int cuCtxSetCurrent(void*);
int cuCtxSynchronize();
int cuGetErrorName(int, const char**);
int cuThreadExchangeStreamCaptureMode(int*);
int cuStreamCreate(void**, unsigned);
int cuStreamQuery(void*);
int cuStreamSynchronize(void*);
int cuStreamWaitEvent(void*, void*, unsigned);
int cuStreamIsCapturing(void*, int*);
int cuStreamBeginCapture_v2(void*, int);
int cuStreamEndCapture(void*, void**);
int cuGraphInstantiateWithFlags(void**, void*, unsigned long long);
int cuGraphLaunch(void*, void*);
int cuLaunchHostFunc(void*, void (*)(void*), void*);
int cuEventCreate(void**, unsigned);
int cuEventRecord(void*, void*);
int cuEventQuery(void*);
int cuEventSynchronize(void*);
int cuEventDestroy_v2(void*);
}

namespace {

constexpr at::DeviceIndex DEVICES = 2;
constexpr int NOT_READY = 600, NON_BLOCKING = 1, RELAXED = 2;

thread_local at::DeviceIndex chosen = 0;
thread_local void* streams[DEVICES] = {};
// The CPU's operators copy their arguments, which is no traffic of the program.
thread_local bool is_in_kernel = false;
// A thread of the driver runs a graph's operators, and must not call the driver.
thread_local bool is_replaying = false;
// Nor must a forked child.
bool is_forked = false;

void check(int result) {
    const char* name = "";
    if (result != 0) cuGetErrorName(result, &name);
    TORCH_CHECK(result == 0, "CUDA error: ", name);
}

void* primary_context(at::DeviceIndex device) {
    static const auto contexts = [] {
        check(cuInit(0));
        pthread_atfork(nullptr, nullptr, [] { is_forked = true; });
        std::array<void*, DEVICES> found;
        for (int index = 0; index < DEVICES; index++) {
            check(cuDevicePrimaryCtxRetain(&found[index], index));
        }
        return found;
    }();
    return contexts[device];
}

int in_context(at::DeviceIndex device, const std::function<int()>& call) {
    void* context = primary_context(device);
    if (int result = cuCtxPushCurrent_v2(context)) return result;
    auto pop = c10::make_scope_exit([&] { cuCtxPopCurrent_v2(&context); });
    return call();
}

void* handle(const at::Stream& stream) { return reinterpret_cast<void*>(stream.id()); }

// A GPU's operators ask nothing, so this must not spoil the capture of another stream.
int query(at::DeviceIndex device, void* stream) {
    return in_context(device, [&] {
        int mode = RELAXED;
        cuThreadExchangeStreamCaptureMode(&mode);
        auto restore = c10::make_scope_exit([&] { cuThreadExchangeStreamCaptureMode(&mode); });
        return cuStreamQuery(stream);
    });
}

void drain(at::DeviceIndex device) {
    int result;
    while ((result = query(device, streams[device])) == NOT_READY) {
        std::this_thread::sleep_for(std::chrono::microseconds(20));
    }
    check(result);
}

bool is_capturing(at::DeviceIndex device, void* stream) {
    int status = 0;
    if (stream) in_context(device, [&] { return cuStreamIsCapturing(stream, &status); });
    return status != 0;
}

// Operators run during a capture too, since later ones need the shapes of their results. These
// functions undo that at its end. torch allows one capture at a time.
auto& undo = *new std::vector<std::function<void()>>;

void record(at::DeviceIndex device, std::function<void()> work) {
    auto replay = [](void* recorded) {
        c10::InferenceMode of_any_tensor;
        is_replaying = is_in_kernel = true;
        (*static_cast<std::function<void()>*>(recorded))();
        is_replaying = is_in_kernel = false;
    };
    auto* kept = new std::function<void()>(std::move(work));
    check(in_context(device, [&] { return cuLaunchHostFunc(streams[device], replay, kept); }));
}

std::mutex queue_lock;
// The target and the values of each non-blocking copy to the host that nobody has waited for.
auto& queued_copies = *new std::vector<std::pair<at::Tensor, at::Tensor>>;

void deliver_copies() {
    std::unique_lock held(queue_lock);
    auto copies = std::exchange(queued_copies, {});
    held.unlock();
    for (auto& [target, values] : copies) target.tensor_data().copy_(values);
}

void wait(at::DeviceIndex device, const std::function<int()>& call) {
    TORCH_CHECK(!is_capturing(device, streams[device]),
                "CUDA error: operation not permitted when stream is capturing");
    counts.waits++;
    check(in_context(device, call));
    deliver_copies();
}

void wait_for_stream(at::DeviceIndex device) {
    wait(device, [&] { return cuStreamSynchronize(streams[device]); });
}

class Devices : public c10::impl::NoOpDeviceGuardImpl<at::kCUDA> {
    using Device = at::Device;
    using Stream = at::Stream;

    at::DeviceIndex deviceCount() const noexcept override { return DEVICES; }
    Device getDevice() const override { return Device(at::kCUDA, chosen); }
    void setDevice(Device device) const override { uncheckedSetDevice(device); }
    void uncheckedSetDevice(Device device) const noexcept override {
        chosen = device.has_index() ? device.index() : chosen;
    }
    Device exchangeDevice(Device device) const override {
        Device before = getDevice();
        setDevice(device);
        return before;
    }

    static at::DeviceIndex index(Device device) {
        return device.has_index() ? device.index() : chosen;
    }
    static Stream stream_of(Device device, void* stream) {
        auto id = reinterpret_cast<c10::StreamId>(stream);
        return Stream(Stream::UNSAFE, Device(at::kCUDA, index(device)), id);
    }
    static bool is_done(int result) {
        if (result == NOT_READY) return false;
        check(result);
        deliver_copies();
        return true;
    }

    Stream getStream(Device device) const noexcept override {
        return stream_of(device, streams[index(device)]);
    }
    Stream getDefaultStream(Device device) const override { return stream_of(device, nullptr); }
    Stream getNewStream(Device device, int) const override {
        void* stream;
        check(in_context(index(device), [&] { return cuStreamCreate(&stream, NON_BLOCKING); }));
        return stream_of(device, stream);
    }
    Stream exchangeStream(Stream stream) const noexcept override {
        if (handle(stream)) cuCtxSetCurrent(primary_context(stream.device_index()));
        return stream_of(stream.device(),
                         std::exchange(streams[stream.device_index()], handle(stream)));
    }
    bool isStreamCapturing(const Stream& stream) const override {
        return is_capturing(stream.device_index(), handle(stream));
    }
    bool queryStream(const Stream& on) const override {
        return is_done(in_context(on.device_index(), [&] { return cuStreamQuery(handle(on)); }));
    }
    void synchronizeStream(const Stream& stream) const override {
        wait(stream.device_index(), [&] { return cuStreamSynchronize(handle(stream)); });
    }
    void synchronizeDevice(at::DeviceIndex device) const override {
        wait(device < 0 ? chosen : device, cuCtxSynchronize);
    }

    void record(void** event, const Stream& on, at::DeviceIndex, c10::EventFlag) const override {
        if (!*event) check(in_context(on.device_index(), [&] { return cuEventCreate(event, 0); }));
        check(in_context(on.device_index(), [&] { return cuEventRecord(*event, handle(on)); }));
    }
    void block(void* event, const Stream& on) const override {
        auto call = [&] { return cuStreamWaitEvent(handle(on), event, 0); };
        if (event) check(in_context(on.device_index(), call));
    }
    bool queryEvent(void* event) const override {
        return !event || is_done(in_context(chosen, [&] { return cuEventQuery(event); }));
    }
    void synchronizeEvent(void* event) const override {
        if (event) wait(chosen, [&] { return cuEventSynchronize(event); });
    }
    void destroyEvent(void* event, at::DeviceIndex device) const noexcept override {
        if (event && !is_forked) in_context(device, [&] { return cuEventDestroy_v2(event); });
    }
};

struct Block {
    void* memory;
    size_t bytes;
    at::DeviceIndex device;
    void* stream;
    // A graph's own memory is never freed, nor is that of a tensor with several streams.
    bool is_kept;
};

void spoil(const Block& block) { std::memset(block.memory, 0xff, block.bytes); }

void free_now(void* freed) {
    auto* block = static_cast<Block*>(freed);
    spoil(*block);
    std::free(block->memory);
    delete block;
}

// As in torch's allocator, memory stays good for what is already on its stream.
void free_in_order(void* freed) {
    auto* block = static_cast<Block*>(freed);
    if (is_replaying || is_forked) return free_now(block);
    if (block->is_kept || is_capturing(block->device, block->stream)) return;
    if (query(block->device, block->stream) != NOT_READY) return free_now(block);
    in_context(block->device, [&] { return cuLaunchHostFunc(block->stream, free_now, block); });
}

class DeviceMemory : public at::Allocator {
  public:
    at::DataPtr allocate(size_t bytes) override {
        at::Device device(at::kCUDA, chosen);
        if (bytes == 0) return at::DataPtr(nullptr, device);
        counts.bytes_allocated += is_in_kernel ? 0 : bytes;
        bool is_captured = is_capturing(chosen, streams[chosen]);
        auto* block = new Block{std::calloc(bytes, 1), bytes, chosen, streams[chosen], is_captured};
        if (is_captured) undo.push_back([=] { spoil(*block); });
        return at::DataPtr(block->memory, block, free_in_order, device);
    }
    void copy_data(void* target, const void* source, size_t bytes) const override {
        default_copy_data(target, source, bytes);
    }
};

DeviceMemory device_memory;

void record_stream(at::Tensor& tensor, at::Stream) {
    auto* block = tensor.storage().data_ptr().cast_context<Block>(free_in_order);
    if (block) block->is_kept = true;
}

at::Tensor host_view(const at::Tensor& tensor) {
    if (tensor.is_cpu()) return tensor;
    auto options = tensor.options().device(at::kCPU);
    return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), options);
}

void restore_after_capture(const at::Tensor& tensor) {
    c10::InferenceMode of_any_tensor;
    undo.push_back([view = host_view(tensor), values = host_view(tensor).clone()] {
        view.copy_(values);
    });
}

at::Tensor& copy(at::Tensor& target, const at::Tensor& source, bool is_non_blocking) {
    if (target.numel() == 0) return target;
    auto to = host_view(target), from = host_view(source);
    if (!is_in_kernel) {
        auto device = (source.is_cpu() ? target : source).device().index();
        bool crosses = target.is_cpu() != source.is_cpu();
        if (crosses) {
            (target.is_cpu() ? counts.bytes_to_host : counts.bytes_to_device) += target.nbytes();
            if (!is_non_blocking) wait_for_stream(device);
        }
        if (is_capturing(device, streams[device])) {
            record(device, [to = to.tensor_data(), from = from.tensor_data()] { to.copy_(from); });
            if (target.is_cpu()) return target;
            restore_after_capture(target);
        } else {
            drain(device);
            if (target.is_cuda() && target.device().index() != device) drain(target.get_device());
        }
        if (is_non_blocking && target.is_cpu()) {
            auto values = from.clone();
            target.fill_(target.is_floating_point() ? NAN : 0);
            std::lock_guard held(queue_lock);
            queued_copies.emplace_back(target, values);
            return target;
        }
    }
    to.copy_(from);
    return target;
}

at::Tensor empty_strided(at::IntArrayRef sizes, at::IntArrayRef strides,
                         std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
                         std::optional<at::Device> device, std::optional<bool>) {
    at::DeviceGuard guard(*device);
    c10::DispatchKeySet keys(c10::DispatchKey::CUDA);
    return at::detail::empty_strided_generic(sizes, strides, &device_memory, keys,
                                             c10::dtype_or_default(dtype));
}

at::Tensor empty(at::IntArrayRef sizes, std::optional<at::ScalarType> dtype,
                 std::optional<at::Layout>, std::optional<at::Device> device, std::optional<bool>,
                 std::optional<at::MemoryFormat>) {
    return empty_strided(sizes, c10::contiguous_strides(sizes), dtype, {}, device, {});
}

at::Tensor& set_storage(at::Tensor& tensor, at::Storage storage, int64_t offset,
                        at::IntArrayRef sizes, at::IntArrayRef strides) {
    auto* inner = tensor.unsafeGetTensorImpl();
    inner->set_storage_keep_dtype(std::move(storage));
    auto contiguous = c10::contiguous_strides(sizes);
    inner->set_sizes_and_strides(sizes, strides.empty() ? contiguous : strides, offset);
    return tensor;
}

at::Tensor& set_whole_storage(at::Tensor& tensor, at::Storage storage) {
    int64_t elements = storage.nbytes() / tensor.itemsize();
    return set_storage(tensor, storage, 0, {elements}, {});
}

// Only outputs are resized, so the old values are not kept.
const at::Tensor& resize(const at::Tensor& tensor, at::IntArrayRef sizes,
                         std::optional<at::MemoryFormat>) {
    if (tensor.sizes() != sizes) {
        at::Tensor same = tensor;
        auto larger = empty(sizes, tensor.scalar_type(), {}, tensor.device(), {}, {});
        set_storage(same, larger.storage(), 0, sizes, {});
    }
    return tensor;
}

at::Tensor resize_and_copy(const at::Tensor& source, const at::Tensor& target) {
    at::Tensor resized = target.is_cpu() ? target : resize(target, source.sizes(), {});
    return copy(resized, source, false);
}

// Replaces each tensor of a value.
c10::IValue mapped(const c10::IValue& value, const std::function<at::Tensor(at::Tensor)>& map) {
    if (value.isTensor()) return value.toTensor().defined() ? map(value.toTensor()) : value;
    if (!value.isList()) return value;
    auto list = value.toList().copy();
    for (size_t index = 0; index < list.size(); index++) list[index] = mapped(list[index], map);
    return list;
}

std::vector<at::Tensor> tensors_of(c10::ArrayRef<c10::IValue> values) {
    std::vector<at::Tensor> found;
    for (auto& value : values) mapped(value, [&](auto own) { return found.emplace_back(own); });
    return found;
}

// The same memory, which this tensor does not keep alive.
at::Tensor by_address(at::Tensor tensor) {
    if (tensor.is_cpu()) return tensor;
    at::DataPtr address(tensor.storage().mutable_data(), tensor.device());
    at::Storage storage({}, tensor.storage().nbytes(), std::move(address));
    auto same = empty({0}, tensor.scalar_type(), {}, tensor.device(), {}, {});
    return set_storage(same, storage, tensor.storage_offset(), tensor.sizes(), tensor.strides());
}

at::DeviceIndex one_device(const c10::OperatorHandle& op, const torch::jit::Stack& arguments) {
    std::optional<at::Device> device;
    for (const auto& argument : arguments) {
        if (!argument.isTensor() && !argument.isTensorList()) continue;  // indices may be anywhere
        for (const auto& tensor : tensors_of(argument)) {
            if (tensor.is_cpu() && tensor.dim() == 0) continue;  // a number
            device = device.value_or(tensor.device());
            TORCH_CHECK(tensor.is_cuda() && tensor.device() == device, op.schema().name(),
                        " mixes a tensor on ", tensor.device(), " with one on a GPU");
        }
    }
    return device ? device->index() : chosen;
}

void record_kernel(const c10::OperatorHandle& op, at::DeviceIndex device,
                   torch::jit::Stack arguments, std::vector<at::Tensor> results) {
    for (auto& argument : arguments) argument = mapped(argument, by_address);
    for (auto& result : results) result = host_view(result);
    record(device, [=] {
        auto stack = arguments;
        at::native::cpu_fallback(op, &stack, true);
        auto found = tensors_of(stack);
        for (size_t index = 0; index < found.size(); index++) {
            bool is_there = found[index].data_ptr() == results[index].data_ptr();
            if (!is_there) results[index].copy_(host_view(found[index]));
        }
    });
}

void run_kernel(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
    if (is_in_kernel) return at::native::cpu_fallback(op, stack, true);
    const auto& schema = op.schema();
    auto arguments = torch::jit::last(*stack, schema.arguments().size()).vec();
    auto device = one_device(op, arguments);
    // The host needs the result of these, or its size.
    for (auto name : {"aten::_local_scalar_dense", "aten::nonzero", "aten::_unique2",
                      "aten::equal"}) {
        if (schema.name() == name) wait_for_stream(device);
    }
    counts.kernels++;
    bool is_captured = is_capturing(device, streams[device]);
    if (!is_captured) drain(device);
    for (size_t index = 0; is_captured && index < arguments.size(); index++) {
        if (!schema.is_mutable({c10::SchemaArgType::input, index})) continue;
        for (auto& changed : tensors_of(arguments[index])) restore_after_capture(changed);
    }
    is_in_kernel = true;
    auto restore = c10::make_scope_exit([] { is_in_kernel = false; });
    at::native::cpu_fallback(op, stack, true);
    if (!is_captured) return;
    auto results = tensors_of(torch::jit::last(*stack, schema.returns().size()));
    record_kernel(op, device, arguments, results);
}

torch::CppFunction kernel() { return torch::CppFunction::makeFromBoxedFunction<run_kernel>(); }

}  // namespace

extern "C" int choose_device(int index) {
    return index < 0 ? chosen : std::exchange(chosen, index);
}

// These three use the current stream, and return the driver's result.
extern "C" int begin_capture(int mode) {
    return in_context(chosen, [&] { return cuStreamBeginCapture_v2(streams[chosen], mode); });
}

extern "C" int end_capture(void** executable) {
    c10::InferenceMode of_any_tensor;
    for (; !undo.empty(); undo.pop_back()) undo.back()();
    return in_context(chosen, [&] {
        void* graph;
        int result = cuStreamEndCapture(streams[chosen], &graph);
        return result ? result : cuGraphInstantiateWithFlags(executable, graph, 0);
    });
}

extern "C" int launch_graph(void* executable) {
    return in_context(chosen, [&] { return cuGraphLaunch(executable, streams[chosen]); });
}

C10_REGISTER_GUARD_IMPL(CUDA, Devices);
REGISTER_ALLOCATOR(at::kCUDA, &device_memory);

namespace at {

struct CUDAHooks : CUDAHooksInterface {
    explicit CUDAHooks(CUDAHooksArgs) {}
    void init() const override {}
    bool isBuilt() const override { return true; }
    bool isAvailable() const override { return true; }
    bool hasCUDA() const override { return true; }
    bool hasPrimaryContext(DeviceIndex) const override { return true; }
    DeviceIndex deviceCount() const override { return DEVICES; }
    DeviceIndex getCurrentDevice() const override { return chosen; }
    Allocator* getCUDADeviceAllocator() const override { return &device_memory; }
    Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
    bool isPinnedPtr(const void*) const override { return true; }
    const Generator& getDefaultGenerator(DeviceIndex) const override {
        return detail::getDefaultCPUGenerator();
    }
};

REGISTER_CUDA_HOOKS(CUDAHooks);

}  // namespace at

TORCH_LIBRARY_IMPL(_, CUDA, library) { library.fallback(kernel()); }

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
    library.impl("empty.memory_format", empty);
    library.impl("empty_strided", empty_strided);
    library.impl("resize_", resize);
    library.impl("set_.source_Storage", set_whole_storage);
    library.impl("set_.source_Storage_storage_offset", set_storage);
    library.impl("copy_", copy);
    library.impl("record_stream", record_stream);
    library.impl("_copy_from_and_resize", resize_and_copy);
    library.impl("as_strided", at::native::as_strided_tensorimpl);
    library.impl("view", at::native::view);
    library.impl("unfold", at::native::unfold);
    library.impl("_reshape_alias", at::native::_reshape_alias);
    library.impl("convolution", kernel());
    // Otherwise torch would run a kernel for each tensor of the list.
    library.impl("_foreach_norm.Scalar", kernel());
    library.impl("_foreach_mul_.Tensor", kernel());
}
