// A torch device that lives in main memory and behaves like a GPU. `__init__.py` says how it is used.
//
// Kernels are those of the CPU, and run at once. But each stream has a clock that says when its work would be done, and
// whoever needs a result waits for that clock. So a program sees a host that runs ahead of its device.

#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/_local_scalar_dense_native.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_as_complex_native.h>
#include <ATen/ops/view_as_real_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <chrono>
#include <cstring>
#include <map>
#include <mutex>
#include <vector>

namespace {

using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::Stream;
using Lock = std::lock_guard<std::mutex>;

constexpr auto kType = c10::DeviceType::PrivateUse1;
const Device kDevice(kType, 0);

// ---- time ----

constexpr int kStreams = 64;
std::mutex clocks;
double done_at[kStreams];  // when each stream will have done all that it was given
double kernel_seconds = 0;
int streams_made = 0;

thread_local int current_stream = 0;
thread_local long waits = 0;    // of this thread, for work that was not done yet
thread_local long kernels = 0;  // that this thread has launched

double now() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

double end_of(int stream) {
  Lock lock(clocks);
  return std::max(done_at[stream], now());
}

void enqueue(double seconds) {
  Lock lock(clocks);
  done_at[current_stream] = std::max(done_at[current_stream], now()) + seconds;
}

void launch_kernel() {
  kernels++;
  enqueue(kernel_seconds);
}

// As with CUDA, a thread that waits keeps its core busy.
void spin_until(double moment) {
  waits += now() < moment;
  while (now() < moment) {
  }
}

// An event is the moment at which its stream comes to it.
struct Guard : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return kType; }
  DeviceIndex deviceCount() const noexcept override { return 1; }
  Device getDevice() const override { return kDevice; }
  Device exchangeDevice(Device) const override { return kDevice; }
  void setDevice(Device) const override {}
  void uncheckedSetDevice(Device) const noexcept override {}

  Stream getStream(Device) const noexcept override { return Stream(Stream::UNSAFE, kDevice, current_stream); }
  Stream getDefaultStream(Device) const override { return Stream(Stream::UNSAFE, kDevice, 0); }
  Stream getNewStream(Device, int) const override {
    Lock lock(clocks);
    return Stream(Stream::UNSAFE, kDevice, 1 + streams_made++ % (kStreams - 1));
  }
  Stream exchangeStream(Stream stream) const noexcept override {
    Stream before = getStream(kDevice);
    current_stream = stream.id();
    return before;
  }
  bool queryStream(const Stream& stream) const override { return is_past(end_of(stream.id())); }
  void synchronizeStream(const Stream& stream) const override { spin_until(end_of(stream.id())); }
  void synchronizeDevice(const DeviceIndex) const override {
    for (int stream = 0; stream < kStreams; stream++) spin_until(end_of(stream));
  }

  void record(void** event, const Stream& stream, const DeviceIndex, const c10::EventFlag) const override {
    if (!*event) *event = new double;
    moment_of(*event) = end_of(stream.id());
  }
  void block(void* event, const Stream& stream) const override {
    Lock lock(clocks);
    if (event) done_at[stream.id()] = std::max(done_at[stream.id()], moment_of(event));
  }
  bool queryEvent(void* event) const override { return !event || is_past(moment_of(event)); }
  void synchronizeEvent(void* event) const override {
    if (event) spin_until(moment_of(event));
  }
  double elapsedTime(void* first, void* second, const DeviceIndex) const override {
    TORCH_CHECK(queryEvent(first) && queryEvent(second), "Both events must be completed");
    return 1e3 * (moment_of(second) - moment_of(first));
  }
  void destroyEvent(void* event, const DeviceIndex) const noexcept override { delete static_cast<double*>(event); }

  static double& moment_of(void* event) { return *static_cast<double*>(event); }
  static bool is_past(double moment) { return now() >= moment; }
};

// ---- memory ----

// Like CUDA's allocator it keeps freed blocks for later: fresh pages would cost the host time that a GPU does not.
struct Allocator : c10::Allocator {
  static inline std::mutex mutex;
  static inline auto& sizes = *new std::map<void*, size_t>;        // of the blocks in use; never destroyed, as
  static inline auto& spare = *new std::multimap<size_t, void*>;  // tensors may outlive static objects
  static inline size_t used = 0, peak = 0, spare_bytes = 0;
  static constexpr size_t kAlignment = 512, kMostSpareBytes = 1 << 29;

  c10::DataPtr allocate(size_t bytes) override {
    if (!bytes) return {nullptr, nullptr, &release, kDevice};
    Lock lock(mutex);
    size_t size = (bytes + kAlignment - 1) / kAlignment * kAlignment;
    void* block;
    auto fitting = spare.lower_bound(size);
    if (fitting != spare.end() && fitting->first <= size + size / 8) {
      std::tie(size, block) = *fitting;
      spare_bytes -= size;
      spare.erase(fitting);
    } else {
      block = aligned_alloc(kAlignment, size);
    }
    sizes[block] = size;
    peak = std::max(peak, used += size);
    return {block, block, &release, kDevice};
  }

  static void release(void* block) {
    if (!block) return;
    Lock lock(mutex);
    size_t size = sizes.extract(block).mapped();
    used -= size;
    if (spare_bytes + size > kMostSpareBytes) return free(block);
    spare.emplace(size, block);
    spare_bytes += size;
  }

  c10::DeleterFnPtr raw_deleter() const override { return &release; }
  void copy_data(void* target, const void* source, size_t bytes) const override { memcpy(target, source, bytes); }
} allocator;

struct Hooks : at::PrivateUse1HooksInterface {
  bool isBuilt() const { return true; }  // these two override nothing in torch 2.6
  bool isAvailable() const { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  at::Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
};

const bool is_registered = [] {
  c10::SetAllocator(kType, &allocator);
  c10::impl::DeviceGuardImplRegistrar registrar(kType, new Guard);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  return true;
}();

// ---- tensors ----

const c10::DispatchKeySet kKeys(c10::DispatchKey::PrivateUse1);

Tensor empty(at::IntArrayRef sizes, std::optional<at::ScalarType> dtype, std::optional<at::Layout> = {},
             std::optional<Device> = {}, std::optional<bool> = {}, std::optional<at::MemoryFormat> format = {}) {
  return at::detail::empty_generic(sizes, &allocator, kKeys, c10::dtype_or_default(dtype), format);
}

Tensor empty_strided(at::IntArrayRef sizes, at::IntArrayRef strides, std::optional<at::ScalarType> dtype,
                     std::optional<at::Layout> = {}, std::optional<Device> = {}, std::optional<bool> = {}) {
  return at::detail::empty_strided_generic(sizes, strides, &allocator, kKeys, c10::dtype_or_default(dtype));
}

// A CPU tensor over the same memory.
Tensor as_cpu(const Tensor& tensor) {
  if (!tensor.is_privateuseone()) return tensor;
  if (!tensor.numel()) return at::detail::empty_strided_cpu(tensor.sizes(), tensor.strides(), tensor.scalar_type());
  return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), at::TensorOptions().dtype(tensor.dtype()));
}

Tensor copy_to_device(const Tensor& on_cpu) {
  Tensor dense = on_cpu.is_non_overlapping_and_dense() ? on_cpu : on_cpu.contiguous();
  Tensor copy = empty_strided(dense.sizes(), dense.strides(), dense.scalar_type());
  as_cpu(copy).copy_(dense);
  return copy;
}

Tensor& set_memory(Tensor& tensor, at::Storage storage, int64_t offset, at::IntArrayRef sizes,
                   at::IntArrayRef strides) {
  auto* inner = tensor.unsafeGetTensorImpl();
  inner->set_storage_keep_dtype(storage);
  if (strides.size() == sizes.size()) {
    inner->set_sizes_and_strides(sizes, strides, offset);
  } else {
    inner->set_sizes_contiguous(sizes);
    inner->set_storage_offset(offset);
  }
  return tensor;
}

Tensor& set_storage(Tensor& tensor, at::Storage storage) {
  return set_memory(tensor, storage, 0, {static_cast<int64_t>(storage.nbytes() / tensor.itemsize())}, {1});
}

void take_memory_of(Tensor tensor, const Tensor& other) {
  set_memory(tensor, other.storage(), 0, other.sizes(), other.strides());
}

const Tensor& resize(const Tensor& tensor, at::IntArrayRef sizes, std::optional<at::MemoryFormat> format) {
  if (tensor.sizes() != sizes) take_memory_of(tensor, empty(sizes, tensor.scalar_type(), {}, {}, {}, format));
  return tensor;
}

Tensor as_strided(const Tensor& tensor, at::IntArrayRef sizes, at::IntArrayRef strides, std::optional<int64_t> offset) {
  return at::native::as_strided_tensorimpl(tensor, sizes, strides, offset);
}

// ---- kernels ----

Tensor copy_from(const Tensor& source, const Tensor& target, bool non_blocking) {
  TORCH_CHECK(!target.is_cpu() || source.dtype() == target.dtype(), "a copy to the CPU must keep the dtype, found ",
              source.dtype(), " to ", target.dtype(), ": use lightning_decgan.casting.convert");
  if (source.is_cpu() != target.is_cpu() && !non_blocking) spin_until(end_of(current_stream));
  launch_kernel();
  as_cpu(target).copy_(as_cpu(source));
  return target;
}

at::Scalar item(const Tensor& tensor) {
  kernels++;
  spin_until(end_of(current_stream));
  return at::native::_local_scalar_dense_cpu(as_cpu(tensor));
}

// Runs any other operation by the CPU's kernel, on the device's memory.
class CpuCall {
 public:
  static void run(const c10::OperatorHandle& operation, torch::jit::Stack* stack) {
    const auto& schema = operation.schema();
    CpuCall call(schema.name());
    auto argument = stack->end() - schema.arguments().size();
    for (const auto& declared : schema.arguments()) {
      call.to_cpu(*argument++, declared.alias_info() && declared.alias_info()->isWrite());
    }
    launch_kernel();
    operation.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
    for (auto& [on_device, on_cpu] : call.pairs_) {  // the kernel may have resized an output
      if (on_device.sizes() != on_cpu.sizes()) take_memory_of(on_device, copy_to_device(on_cpu));
    }
    for (auto result = stack->end() - schema.returns().size(); result != stack->end(); ++result) {
      call.to_device(*result);
    }
  }

 private:
  explicit CpuCall(std::string name) : name_(std::move(name)) {}

  // As on a GPU, only single numbers that are read, and indices, may be on the CPU.
  void to_cpu(c10::IValue& value, bool is_written) {
    if (value.isTensor()) {
      const Tensor tensor = value.toTensor();
      value = view_on_cpu(tensor, tensor.defined() && !is_written && tensor.dim() == 0);
    } else if (value.isTensorList()) {
      std::vector<Tensor> views;
      for (const auto& tensor : value.toTensorVector()) views.push_back(view_on_cpu(tensor, false));
      value = views;
    } else if (value.isOptionalTensorList()) {
      c10::List<std::optional<Tensor>> views;
      for (const auto& index : value.toOptionalTensorVector()) {
        views.push_back(index ? std::optional<Tensor>(view_on_cpu(*index, true)) : std::nullopt);
      }
      value = views;
    } else if (value.isDevice()) {
      value = Device(c10::kCPU);
    } else {
      TORCH_CHECK(!value.isGenerator(), "Expected a generator of the device, in ", name_);
    }
  }

  Tensor view_on_cpu(const Tensor& tensor, bool may_be_on_cpu) {
    if (!tensor.defined() || (may_be_on_cpu && tensor.is_cpu())) return tensor;
    TORCH_CHECK(tensor.is_privateuseone(), "Expected all tensors to be on the same device, in ", name_);
    return pairs_.emplace_back(tensor, as_cpu(tensor)).second;
  }

  void to_device(c10::IValue& value) {
    if (value.isTensor()) {
      value = result_on_device(value.toTensor());
    } else if (value.isTensorList()) {
      std::vector<Tensor> results;
      for (const auto& tensor : value.toTensorVector()) results.push_back(result_on_device(tensor));
      value = results;
    }
  }

  Tensor result_on_device(const Tensor& result) {
    for (auto& [on_device, on_cpu] : pairs_) {
      if (on_cpu.is_same(result)) return on_device;
    }
    return result.defined() ? copy_to_device(result) : result;
  }

  std::string name_;
  std::vector<std::pair<Tensor, Tensor>> pairs_;  // each argument, and its view on the CPU
};

// Runs a `_foreach_` operation tensor by tensor, and counts its launches as CUDA would need them. CUDA takes many
// tensors in one launch only if they are dense, have one dtype, and have the same strides in all lists
// (`can_use_fast_route` in ATen/native/ForeachUtils.h). Only a copy may have another dtype in each list.
void run_for_each(const c10::OperatorHandle& operation, torch::jit::Stack* stack) {
  constexpr long kTensorsInALaunch = 64;  // for two lists (`depth_to_max_tensors` in MultiTensorApply.cuh)
  auto argument = stack->end() - operation.schema().arguments().size();
  const auto first = argument->toTensorVector();
  bool may_cast = operation.schema().name() == "aten::_foreach_copy_", is_fast = true;
  for (; argument != stack->end(); ++argument) {
    if (!argument->isTensorList()) continue;
    const auto list = argument->toTensorVector();
    for (size_t index = 0; index < std::min(list.size(), first.size()); index++) {
      const Tensor& tensor = list[index];
      is_fast &= tensor.is_privateuseone() && tensor.dtype() == (may_cast ? list : first)[0].dtype() &&
                 tensor.is_non_overlapping_and_dense() && tensor.sizes() == first[index].sizes() &&
                 tensor.strides() == first[index].strides();
    }
  }
  long before = kernels;
  operation.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
  if (is_fast) kernels = before + (first.size() + kTensorsInALaunch - 1) / kTensorsInALaunch;
}

}  // namespace

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", &empty);
  library.impl("empty_strided", &empty_strided);
  library.impl("set_.source_Storage", &set_storage);
  library.impl("set_.source_Storage_storage_offset", &set_memory);
  library.impl("resize_", &resize);
  library.impl("as_strided", &as_strided);
  library.impl("view", &at::native::view);
  library.impl("_reshape_alias", &at::native::_reshape_alias);
  library.impl("unfold", &at::native::unfold);
  library.impl("view_as_real", &at::native::view_as_real);
  library.impl("view_as_complex", &at::native::view_as_complex);
  library.impl("_copy_from", &copy_from);
  library.impl("_local_scalar_dense", &item);
  // torch has general versions of these, which do not work for a device that it does not know.
  for (auto name : {"convolution", "convolution_backward", "mse_loss"}) {
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<&CpuCall::run>());
  }
  for (auto name : {"_foreach_add_.List", "_foreach_addcdiv_.Scalar", "_foreach_copy_", "_foreach_div_.ScalarList",
                    "_foreach_maximum_.List", "_foreach_mul.Scalar", "_foreach_mul_.ScalarList", "_foreach_mul_.Tensor",
                    "_foreach_norm.Scalar", "_foreach_add_.Scalar", "_foreach_addcmul_.Scalar", "_foreach_div.List",
                    "_foreach_mul_.Scalar", "_foreach_sqrt", "_foreach_sub_.List"}) {
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<&run_for_each>());
  }
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&CpuCall::run>());
}

// ---- for Python ----

extern "C" {

void compute(double seconds) { enqueue(seconds); }
void set_kernel_seconds(double seconds) { kernel_seconds = seconds; }
long waits_of_this_thread() { return waits; }
long kernels_of_this_thread() { return kernels; }
long used_bytes() { return Allocator::used; }

long take_peak_bytes() {
  Lock lock(Allocator::mutex);
  return std::exchange(Allocator::peak, Allocator::used);
}
}
