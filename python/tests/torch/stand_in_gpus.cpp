// The devices cuda:0 and cuda:1 for a build of torch that has none. stand_in_gpus.py loads this.
//
// Their tensors are in host memory, and their operators run on the CPU. What a program could notice
// of a real GPU is kept: tensors of different devices do not mix, some calls make the host wait, and
// a non-blocking copy to the host has its values only after such a wait.

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <c10/util/ScopeExit.h>
#include <c10/util/strides.h>
#include <torch/library.h>

#include <atomic>
#include <cmath>
#include <mutex>
#include <utility>
#include <vector>

// Python reads the fields in this order.
struct Counts {
    std::atomic<int64_t> waits, kernels, bytes_to_device, bytes_to_host, bytes_allocated;
};

extern "C" {
Counts counts;
}

namespace {

constexpr at::DeviceIndex DEVICES = 2;

thread_local at::DeviceIndex chosen = 0;
// The CPU's operators copy their arguments, which is no traffic of the program.
thread_local bool is_in_kernel = false;

std::mutex queue_lock;
// The target and the values of each non-blocking copy to the host that nobody has waited for.
auto& queued_copies = *new std::vector<std::pair<at::Tensor, at::Tensor>>;

void wait_for_device() {
    counts.waits++;
    std::unique_lock held(queue_lock);
    auto copies = std::exchange(queued_copies, {});
    held.unlock();
    for (auto& [target, values] : copies) target.tensor_data().copy_(values);
}

// One stream for each device, and events that need a wait.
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

    Stream getStream(Device device) const noexcept override {
        return Stream(Stream::DEFAULT, device.has_index() ? device : getDevice());
    }
    Stream getDefaultStream(Device device) const override { return getStream(device); }
    Stream getNewStream(Device device, int) const override { return getStream(device); }
    Stream exchangeStream(Stream stream) const noexcept override { return stream; }
    bool isStreamCapturing(const Stream&) const override { return false; }

    void record(void**, const Stream&, at::DeviceIndex, c10::EventFlag) const override {}
    void block(void*, const Stream&) const override {}
    bool queryEvent(void*) const override { return false; }
    void synchronizeEvent(void*) const override { wait_for_device(); }
    void synchronizeStream(const Stream&) const override { wait_for_device(); }
    void synchronizeDevice(at::DeviceIndex) const override { wait_for_device(); }
};

class DeviceMemory : public at::Allocator {
  public:
    at::DataPtr allocate(size_t bytes) override {
        counts.bytes_allocated += is_in_kernel ? 0 : bytes;
        void* memory = bytes ? std::malloc(bytes) : nullptr;
        return at::DataPtr(memory, memory, std::free, at::Device(at::kCUDA, chosen));
    }
    void copy_data(void* target, const void* source, size_t bytes) const override {
        default_copy_data(target, source, bytes);
    }
};

DeviceMemory device_memory;

at::Tensor host_view(const at::Tensor& tensor) {
    if (tensor.is_cpu()) return tensor;
    auto options = tensor.options().device(at::kCPU);
    return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), options);
}

at::Tensor& copy(at::Tensor& target, const at::Tensor& source, bool is_non_blocking) {
    if (target.numel() == 0) return target;
    bool crosses = !is_in_kernel && target.is_cpu() != source.is_cpu();
    if (crosses) {
        (target.is_cpu() ? counts.bytes_to_host : counts.bytes_to_device) += target.nbytes();
        if (!is_non_blocking) wait_for_device();
    }
    if (crosses && is_non_blocking && target.is_cpu()) {
        auto values = host_view(source).clone();
        target.fill_(target.is_floating_point() ? NAN : 0);
        std::lock_guard held(queue_lock);
        queued_copies.emplace_back(target, values);
    } else {
        host_view(target).copy_(host_view(source));
    }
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

void check_one_device(const c10::OperatorHandle& op, const torch::jit::Stack& stack) {
    std::vector<at::Tensor> tensors;
    for (const auto& argument : torch::jit::last(stack, op.schema().arguments().size())) {
        if (argument.isTensorList()) {
            for (auto& tensor : argument.toTensorVector()) tensors.push_back(tensor);
        } else if (argument.isTensor() && argument.toTensor().defined()) {
            auto& tensor = argument.toTensor();
            bool is_number = tensor.is_cpu() && tensor.dim() == 0;
            if (!is_number) tensors.push_back(tensor);
        }
    }
    for (const auto& tensor : tensors) {
        TORCH_CHECK(tensor.is_cuda() && tensor.device() == tensors[0].device(), op.schema().name(),
                    " mixes a tensor on ", tensor.device(), " with one on a GPU");
    }
}

void run_kernel(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
    check_one_device(op, *stack);
    // The host needs the result of these, or its size.
    for (auto name : {"aten::_local_scalar_dense", "aten::nonzero", "aten::_unique2"}) {
        if (op.schema().name() == name) wait_for_device();
    }
    counts.kernels++;
    bool was_in_kernel = std::exchange(is_in_kernel, true);
    auto restore = c10::make_scope_exit([&] { is_in_kernel = was_in_kernel; });
    at::native::cpu_fallback(op, stack, true);
}

torch::CppFunction kernel() { return torch::CppFunction::makeFromBoxedFunction<run_kernel>(); }

}  // namespace

extern "C" int choose_device(int index) {
    return index < 0 ? chosen : std::exchange(chosen, index);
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
    library.impl("_copy_from_and_resize", resize_and_copy);
    library.impl("as_strided", at::native::as_strided_tensorimpl);
    library.impl("view", at::native::view);
    library.impl("_reshape_alias", at::native::_reshape_alias);
    // Otherwise torch would run a kernel for each tensor of the list.
    library.impl("_foreach_norm.Scalar", kernel());
    library.impl("_foreach_mul_.Tensor", kernel());
}
