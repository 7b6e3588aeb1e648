// libtorch's CUDA backend: allocators, streams, and operators that run their CPU kernels on device memory.
#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/resize_native.h>
#include <ATen/ops/scalar_tensor.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <chrono>
#include <thread>

#include "device.h"

namespace {

using at::Tensor;
using fake::counts;

thread_local c10::DeviceIndex current_device = 0;
thread_local c10::StreamId current_stream = 0;

fake::Stream& stream() { return fake::pooled(current_stream); }

void check_device() {
  const fake::Fault fault = fake::fault();
  TORCH_CHECK(fault == fake::kNone || fault == fake::kHung, "CUDA error: ", fake::describe(fault),
              "\nCUDA kernel errors might be asynchronously reported at some other API call.");
}

void wait_for(const fake::Stream& awaited) {
  check_device();
  fake::synchronize(fake::record(awaited));
}

struct DeviceAllocator final : c10::DeviceAllocator {
  std::atomic<int64_t> n_failed{0};

  c10::DataPtr allocate(size_t n) override {
    void* memory = n ? fake::allocate(n, stream()) : nullptr;
    n_failed += n && !memory;
    TORCH_CHECK_WITH(OutOfMemoryError, memory || !n, "CUDA out of memory. Tried to allocate ", n, " bytes.");
    return {memory, memory, fake::release, {c10::kCUDA, current_device}};
  }
  void copy_data(void* to, const void* from, size_t n) const override { memcpy(fake::mapped(to), fake::mapped(from), n); }
  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override { fake::has_cached_memory = false; }
  void recordStream(const c10::DataPtr& memory, c10::Stream s) override { fake::record_stream(memory.get(), fake::pooled(s.id())); }
  void resetAccumulatedStats(c10::DeviceIndex) override { n_failed = 0; }
  void resetPeakStats(c10::DeviceIndex) override {}
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    stats.num_ooms = n_failed;
    return stats;
  }
} device_allocator;

// As in libc10_cuda, the allocator is registered when the library loads.
[[maybe_unused]] const bool is_registered = (c10::SetAllocator(c10::kCUDA, &device_allocator, 1), true);

struct PinnedAllocator final : c10::Allocator {
  c10::DataPtr allocate(size_t n) override {
    void* memory = n ? fake::allocate_pinned(n) : nullptr;
    return {memory, memory, fake::release_pinned, c10::kCPU};
  }
  void copy_data(void* to, const void* from, size_t n) const override { memcpy(to, from, n); }
} pinned_allocator;

struct Guard final : c10::impl::DeviceGuardImplInterface {
  using Device = c10::Device;
  using Stream = c10::Stream;
  // Operations run when they are submitted, so the host's clock is that of the device.
  struct TimedEvent {
    fake::Event order;
    std::chrono::steady_clock::time_point at;
  };
  static TimedEvent& timed(void* raw) { return *static_cast<TimedEvent*>(raw); }
  static fake::Event& event(void* raw) { return timed(raw).order; }

  c10::DeviceType type() const override { return c10::kCUDA; }
  c10::DeviceIndex deviceCount() const noexcept override { return fake::visible().size(); }
  Device exchangeDevice(Device d) const override { return {c10::kCUDA, std::exchange(current_device, d.index())}; }
  Device getDevice() const override { return {c10::kCUDA, current_device}; }
  void setDevice(Device d) const override { current_device = d.index(); }
  void uncheckedSetDevice(Device d) const noexcept override { current_device = d.index(); }
  Stream getStream(Device d) const override { return Stream(Stream::UNSAFE, d, current_stream); }
  Stream getDefaultStream(Device d) const override { return Stream(Stream::DEFAULT, d); }
  Stream getStreamFromGlobalPool(Device d, bool) const override {
    static std::atomic<c10::StreamId> n_streams;
    return Stream(Stream::UNSAFE, d, ++n_streams);
  }
  Stream exchangeStream(Stream s) const override {
    return Stream(Stream::UNSAFE, s.device(), std::exchange(current_stream, s.id()));
  }
  void* getStreamNativeHandle(const Stream s) const override { return &fake::pooled(s.id()); }
  void record(void** raw, const Stream& s, const c10::DeviceIndex, const c10::EventFlag) const override {
    check_device();
    if (!*raw) *raw = new TimedEvent;
    timed(*raw) = {fake::record(fake::pooled(s.id())), std::chrono::steady_clock::now()};
  }
  bool queryEvent(void* raw) const override { return fake::is_known_to_host(event(raw)); }
  double elapsedTime(void* from, void* to, const c10::DeviceIndex) const override {
    return std::chrono::duration<double, std::milli>(timed(to).at - timed(from).at).count();
  }
  void block(void* raw, const Stream& s) const override { fake::wait(fake::pooled(s.id()), event(raw)); }
  void destroyEvent(void* raw, const c10::DeviceIndex) const noexcept override { delete &timed(raw); }
  void synchronizeStream(const Stream& s) const override { wait_for(fake::pooled(s.id())); }
  void synchronizeDevice(const c10::DeviceIndex) const override { fake::synchronize_device(); }
  void recordDataPtrOnStream(const c10::DataPtr& memory, const Stream& s) const override {
    fake::record_stream(memory.get(), fake::pooled(s.id()));
  }
};

fake::Access access(const Tensor& x, bool writes) {
  return {x.const_data_ptr(), at::detail::computeStorageNbytes(x.sizes(), x.strides(), x.element_size()), writes};
}

// The bytes that one pass over a tensor moves. It may be expanded, or have gaps.
int64_t bytes_of(const Tensor& x) { return std::min(access(x, false).n_bytes, x.nbytes()); }

// Returns a CPU tensor with the same memory.
Tensor alias(const Tensor& x) {
  if (x.numel() == 0) return at::detail::empty_cpu(x.sizes(), x.scalar_type());
  return at::from_blob(fake::mapped(x.const_data_ptr()), x.sizes(), x.strides(), x.scalar_type());
}

Tensor empty_strided(c10::IntArrayRef sizes, c10::IntArrayRef strides, std::optional<c10::ScalarType> type,
                     std::optional<c10::Layout>, std::optional<c10::Device> device, std::optional<bool>) {
  const c10::OptionalDeviceGuard guard(device);
  const c10::DispatchKeySet keys(c10::DispatchKey::CUDA);
  return at::detail::empty_strided_generic(sizes, strides, &device_allocator, keys, c10::dtype_or_default(type));
}

Tensor empty(c10::IntArrayRef sizes, std::optional<c10::ScalarType> type, std::optional<c10::Layout>,
             std::optional<c10::Device> device, std::optional<bool>, std::optional<c10::MemoryFormat> format) {
  const c10::OptionalDeviceGuard guard(device);
  const c10::DispatchKeySet keys(c10::DispatchKey::CUDA);
  return at::detail::empty_generic(sizes, &device_allocator, keys, c10::dtype_or_default(type), format);
}

Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  if (to.numel() == 0) return to;
  check_device();
  fake::count(1, (from.is_cuda() ? bytes_of(from) : 0) + (to.is_cuda() ? bytes_of(to) : 0));
  if (from.is_cuda()) fake::launch(stream(), "a copy", {access(from, false)});
  if (to.is_cuda()) fake::launch(stream(), "a copy", {access(to, true)});
  alias(to).copy_(alias(from));
  if (to.is_cuda() && from.is_cuda()) return to;
  const Tensor& host = to.is_cpu() ? to : from;
  (to.is_cpu() ? counts().bytes_to_host : counts().bytes_to_device) += to.nbytes();
  counts().host_reads += to.is_cpu();
  if (non_blocking && fake::is_pinned(host.const_data_ptr())) {
    fake::protect(access(host, to.is_cpu()), stream());
  } else {
    counts().blocking_copies += to.is_cuda();
    wait_for(stream());
  }
  return to;
}

// Replaces each defined tensor in an argument or a result.
void replace_tensors(c10::IValue& value, const std::function<Tensor(const Tensor&)>& replace) {
  if (value.isTensor() && value.toTensor().defined()) {
    value = replace(value.toTensor());
  } else if (value.isTensorList() || value.isOptionalTensorList()) {
    auto list = value.toList().copy();
    for (size_t i = 0; i < list.size(); ++i) {
      c10::IValue element = list.get(i);
      replace_tensors(element, replace);
      list.set(i, element);
    }
    value = list;
  }
}

// CUDA fuses an operation on two lists only if all types, and the layouts of each pair, agree.
int64_t n_launches(const std::vector<Tensor>& left, const std::vector<Tensor>& right) {
  for (size_t i = 0; i < left.size(); ++i) {
    const bool has_type = left[i].dtype() == left[0].dtype() && right[i].dtype() == left[0].dtype();
    if (!has_type || left[i].strides() != right[i].strides()) return left.size();
  }
  return 1;
}

// The least number of kernels of an operator. ATen's batch normalisation has one for the moments or a copy of the mean, one
// for the inverse deviation, and one for the result. With channels last, its backward pass has one for sums and one for the
// result.
int64_t n_kernels(const std::string& name, const c10::IValue* arguments) {
  if (name == "aten::_foreach_add_") return n_launches(arguments[0].toTensorVector(), arguments[1].toTensorVector());
  return name == "aten::native_batch_norm" ? 3 : name == "aten::native_batch_norm_backward" ? 2 : 1;
}

// Whether CUDA's kernel makes the host wait for a number or a size.
bool reads_back(const c10::FunctionSchema& schema, const c10::IValue* arguments) {
  const std::string& name = schema.name();
  if (name == "aten::repeat_interleave") return arguments[1].isNone();
  const bool returns_number = !schema.returns().empty() && !schema.returns()[0].type()->isSubtypeOf(*c10::TensorType::get());
  return returns_number || name == "aten::nonzero" || name == "aten::masked_select";
}

// CUDA divides by a number of the host through its reciprocal, which rounds twice. Returns the operator to run.
c10::OperatorHandle as_on_cuda(const c10::OperatorHandle& op, c10::IValue* arguments) {
  const auto& [name, overload] = op.operator_name();
  const bool is_division = (name == "aten::div" || name == "aten::div_") && (overload == "Tensor" || overload == "out");
  if (!is_division || !arguments[1].toTensor().is_cpu() || !arguments[0].toTensor().is_floating_point()) return op;
  const Tensor reciprocal = at::scalar_tensor(1.0 / arguments[1].toTensor().item<double>(), at::kDouble);
  reciprocal.unsafeGetTensorImpl()->set_wrapped_number(true);
  arguments[1] = reciprocal;
  return c10::Dispatcher::singleton().findSchemaOrThrow(name == "aten::div" ? "aten::mul" : "aten::mul_", overload.c_str());
}

// How often CUDA's kernels pass over an argument. Batch normalisation sums first, and an operator in place reads and writes.
int n_passes(const std::string& name, const c10::IValue* arguments, size_t i) {
  if (name == "aten::native_batch_norm" && i == 0 && arguments[5].toBool()) return 2;
  if (name == "aten::native_batch_norm_backward" && i <= 1) return 2;
  return i == 0 && name.back() == '_' && name != "aten::fill_" && name != "aten::zero_" ? 2 : 1;
}

// Whether convolutions round differently than at first. ATen catches the failed allocation of a plan's workspace, and caches
// another plan. It keeps deterministic plans apart from tuned ones. Both faults begin with training, which uses the tuned ones.
bool has_other_plan() {
  static std::atomic<bool> has_trained, is_replaced[2];
  const bool is_deterministic = at::globalContext().deterministicCuDNN();
  if (!is_deterministic) has_trained = true;

  const std::string fault = has_trained ? fake::injected(fake::selected()) : "";
  const bool lacks_workspace = fault == "other-plan" || (fault == "other-bits" && !is_deterministic);
  if (lacks_workspace && !is_replaced[is_deterministic].exchange(true)) ++device_allocator.n_failed;
  return is_replaced[is_deterministic] || fault == "other-bits";
}

// Computes a convolution or its backward pass in a wider type. Most CPUs are slow in 16 bits, and for a strided 1×1 weight
// of few channels oneDNN writes beyond its buffer, unless the type is float64.
void convolve(const c10::OperatorHandle& op, torch::jit::Stack* stack, size_t first) {
  const Tensor weight = (*stack)[first + (op.schema().name() == "aten::convolution" ? 1 : 2)].toTensor();
  const bool is_narrow = weight.size(1) < 16 && weight.size(2) == 1;
  const auto convert = [&](at::ScalarType type) {
    for (size_t i = first; i < stack->size(); ++i) replace_tensors((*stack)[i], [&](const Tensor& x) { return x.to(type); });
  };
  fake::has_cached_memory = true;
  convert(has_other_plan() || is_narrow ? at::kDouble : c10::promoteTypes(weight.scalar_type(), at::kFloat));
  op.callBoxed(stack);
  convert(weight.scalar_type());
}

// Faults that only some kernels have, and that leave the device usable.
void check_kernel(const std::string& name, const c10::IValue& first) {
  if (name == "aten::fill_") {
    const bool has_none = fake::injected(fake::visible().at(first.toTensor().get_device())) == "no-kernels";
    TORCH_CHECK(!has_none, "CUDA error: no kernel image is available for execution on the device");
  } else if (name == "aten::convolution") {
    const std::string fault = fake::injected(fake::selected());
    const bool lacks_workspace = fault == "no-workspace" && first.toTensor().size(0) > 4;
    TORCH_CHECK(fault != "no-engine" && !lacks_workspace, "FIND was unable to find an engine to execute this computation");
    TORCH_CHECK(fault != "no-bfloat16" || first.toTensor().scalar_type() != at::kBFloat16, "a convolution in bfloat16");
  } else if (name == "aten::convolution_backward") {
    while (fake::injected(fake::selected()) == "long-search") std::this_thread::sleep_for(std::chrono::milliseconds(50));
  }
}

void run_on_cpu(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  check_device();
  const auto& schema = op.schema();
  const std::string& name = schema.name();
  const size_t first = stack->size() - schema.arguments().size();
  c10::IValue* arguments = stack->data() + first;
  check_kernel(name, arguments[0]);
  const c10::OperatorHandle computed = as_on_cuda(op, arguments);
  const bool is_read = reads_back(schema, arguments);
  const int64_t n_launched = n_kernels(name, arguments);

  std::vector<std::pair<Tensor, Tensor>> aliases;
  std::vector<fake::Access> accesses;
  int64_t n_bytes = 0;
  for (size_t i = 0; i < schema.arguments().size(); ++i) {
    const auto& argument = schema.arguments()[i];
    // The schema of batch normalisation does not declare that it writes the running statistics in training.
    const bool is_running = name == "aten::native_batch_norm" && (i == 3 || i == 4) && arguments[5].toBool();
    const bool writes = is_running || (argument.alias_info() && argument.alias_info()->isWrite());
    const int passes = n_passes(name, arguments, i);
    replace_tensors(arguments[i], [&](const Tensor& x) {
      if (x.is_cpu() && (x.dim() == 0 || argument.name() == "indices")) return x;
      TORCH_CHECK(x.is_cuda(), "Expected all tensors to be on the same device, but ", name, " got ", argument.name(), " on the CPU");
      accesses.push_back(access(x, writes));
      n_bytes += passes * bytes_of(x);
      return aliases.emplace_back(x, alias(x)).second;
    });
  }
  // CUDA returns the moments of 16-bit numbers in float32.
  if (name == "aten::batch_norm_update_stats" && arguments[0].toTensor().element_size() == 2) {
    arguments[0] = arguments[0].toTensor().to(at::kFloat);
  }
  fake::launch(stream(), name, accesses);
  const bool is_convolution = name.rfind("aten::convolution", 0) == 0;
  is_convolution ? convolve(op, stack, first) : computed.callBoxed(stack);

  const auto to_device = [&](const Tensor& result) {
    const auto given = std::find_if(aliases.begin(), aliases.end(), [&](const auto& pair) { return pair.second.is_same(result); });
    if (given != aliases.end() && given->first.sizes() == result.sizes()) return given->first;
    const Tensor fresh = empty_strided(result.sizes(), result.strides(), result.scalar_type(), {}, aliases.at(0).first.device(), {});
    n_bytes += bytes_of(fresh);
    alias(fresh).copy_(result);
    if (given == aliases.end()) return fresh;
    // The kernel resized an output argument.
    given->first.unsafeGetTensorImpl()->set_storage_keep_dtype(fresh.storage());
    given->first.unsafeGetTensorImpl()->set_sizes_and_strides(fresh.sizes(), fresh.strides(), 0);
    return given->first;
  };
  for (size_t i = first; i < stack->size(); ++i) replace_tensors((*stack)[i], to_device);
  fake::count(n_launched, is_convolution ? 0 : n_bytes);
  counts().host_reads += is_read;
  if (is_read) wait_for(stream());
}

}  // namespace

namespace at {

struct CUDAHooks : CUDAHooksInterface {
  explicit CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool hasCUDA() const override { return true; }
  bool isAvailable() const override { return true; }
  bool isBuilt() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return fake::visible().size(); }
  int getNumGPUs() const override { return deviceCount(); }
  DeviceIndex current_device() const override { return ::current_device; }
  bool isPinnedPtr(const void* memory) const override { return fake::is_pinned(memory); }
  Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
  void deviceSynchronize(DeviceIndex) const override { fake::synchronize_device(); }
};

REGISTER_CUDA_HOOKS(CUDAHooks)

}  // namespace at

C10_REGISTER_GUARD_IMPL(CUDA, Guard)

TORCH_LIBRARY_IMPL(_, CUDA, library) { library.fallback(torch::CppFunction::makeFromBoxedFunction<run_on_cpu>()); }

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("copy_", copy);
  library.impl("view", at::native::view);
  library.impl("_reshape_alias", at::native::_reshape_alias);
  library.impl("as_strided", at::native::as_strided_tensorimpl);
  library.impl("resize_", at::native::resize_);
  // cuDNN and CUDA run these whole. Without them libtorch would take them apart.
  for (const char* name : {"convolution", "convolution_backward", "_foreach_add_.List"}) {
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<run_on_cpu>());
  }
}
