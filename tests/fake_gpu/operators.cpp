// Wraps each CUDA operator of the real libtorch. Its host code runs first, with its checks, allocations and streams, but its
// launches do nothing. The race checker then learns what the operator reads and writes, and the CPU fills in the numbers.
#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <c10/cuda/CUDACachingAllocator.h>
#include <c10/util/ScopeExit.h>

#include <set>

#include "device.h"
#include "numbers.h"

namespace {

using at::Tensor;
using c10::CachingDeviceAllocator::TraceEntry;
using torch::jit::Stack;

// These have no CUDA kernel of their own. They reach the device without the dispatcher, or through cuDNN's operators.
const std::set<std::string> kComposites{"aten::copy_", "aten::convolution", "aten::convolution_backward"};
// These compute nothing.
const std::set<std::string> kViews{"aten::resize_", "aten::set_", "aten::view", "aten::as_strided", "aten::_reshape_alias", "aten::record_stream"};

fake::Stream& current_stream() { return fake::stream_of(c10::cuda::getCurrentCUDAStream().stream()); }

fake::Access access(const Tensor& x, bool writes) {
  return {x.const_data_ptr(), at::detail::computeStorageNbytes(x.sizes(), x.strides(), x.element_size()), writes};
}

void follow_allocator(const TraceEntry& entry) {
  // The allocator completes a free once the streams that were recorded for the tensor have finished.
  static const auto reuse = fake::is_omitted("record_stream") ? TraceEntry::FREE_REQUESTED : TraceEntry::FREE_COMPLETED;

  void* memory = reinterpret_cast<void*>(entry.addr_);
  if (entry.action_ == TraceEntry::ALLOC) fake::allocate(memory, entry.size_, fake::stream_of(entry.stream_));
  if (entry.action_ == reuse) fake::release(memory);
}

// The allocator exists only from the first operator on.
void attach_to_allocator() {
  [[maybe_unused]] static const bool is_attached = [] {
    at::globalContext().lazyInitDevice(c10::kCUDA);
    c10::cuda::CUDACachingAllocator::attachAllocatorTraceTracker(follow_allocator);
    return true;
  }();
}

// How often CUDA's kernels pass over an argument. BatchNorm sums first, and an operator in place reads and writes.
int n_passes(const std::string& name, const Stack& arguments, size_t i) {
  if (name == "aten::native_batch_norm" || name == "aten::cudnn_batch_norm") return i == 0 && arguments[5].toBool() ? 2 : 1;
  if (name == "aten::native_batch_norm_backward" || name == "aten::cudnn_batch_norm_backward") return i <= 1 ? 2 : 1;
  return i == 0 && name.back() == '_' && name != "aten::fill_" && name != "aten::zero_" && name != "aten::copy_" ? 2 : 1;
}

// Checks the order of the operator's accesses, and counts its work.
void submit(const c10::FunctionSchema& schema, const Stack& arguments, const Stack& results) {
  const std::string& name = schema.name();
  std::vector<fake::Access> accesses;
  int64_t n_bytes = 0;
  const auto add = [&](const c10::IValue& value, bool writes, int passes) {
    for (const Tensor& x : fake::tensors_of(value)) {
      if (!x.is_cuda()) continue;
      accesses.push_back(access(x, writes));
      // A tensor may be expanded, or have gaps.
      n_bytes += passes * std::min(accesses.back().n_bytes, x.nbytes());
    }
  };

  for (size_t i = 0; i < arguments.size(); ++i) add(arguments[i], fake::is_written(schema, arguments, i), n_passes(name, arguments, i));
  for (size_t i = 0; i < results.size(); ++i) {
    if (!schema.returns()[i].alias_info()) add(results[i], true, 1);
  }

  fake::launch(current_stream(), name == "aten::copy_" ? "a copy" : name, accesses);
  if (name.rfind("aten::convolution", 0) == 0) n_bytes = 0;
  fake::count(fake::current_operator().n_launches, n_bytes);
  fake::log_operator(n_bytes);
}

// The operator's work is submitted after its host code, so a wait at the end of that code must cover it now.
void finish(const Stack& arguments) {
  const fake::Operator& current = fake::current_operator();
  if (current.has_waited) return fake::synchronize(fake::record(current_stream()));
  if (current.name != "aten::copy_") return;

  for (const int i : {0, 1}) {
    const Tensor& x = arguments[i].toTensor();
    if (fake::is_pinned(x.const_data_ptr())) fake::protect(access(x, i == 0), current_stream());
  }
}

struct Wrapper final : c10::OperatorKernel {
  c10::SafeKernelFunction real;

  explicit Wrapper(c10::SafeKernelFunction kernel) : real(std::move(kernel)) {}

  void operator()(const c10::OperatorHandle& op, c10::DispatchKeySet keys, Stack* stack) {
    fake::Operator& current = fake::current_operator();
    if (!current.name.empty()) return real.callBoxed(op, keys, stack);

    attach_to_allocator();
    const c10::FunctionSchema& schema = op.schema();
    current = {schema.name(), at::globalContext().deterministicAlgorithms()};
    const auto leave = c10::make_scope_exit([&] { current = {}; });
    TORCH_CHECK_WITH(OutOfMemoryError, !fake::lacks_memory_for_check(c10::GradMode::is_enabled()), "CUDA out of memory");

    const Stack arguments = torch::jit::last(*stack, schema.arguments().size()).vec();
    real.callBoxed(op, keys, stack);
    if (current.n_launches == 0 && !current.has_copied) return;

    Stack results = torch::jit::pop(*stack, schema.returns().size());
    submit(schema, arguments, results);
    fake::fill_in_numbers(op, arguments, results);
    finish(arguments);
    for (c10::IValue& result : results) stack->push_back(std::move(result));
  }
};

struct IgnoredWarnings final : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

bool wrap_operators() {
  // The dispatcher warns of each kernel that is replaced.
  IgnoredWarnings ignored;
  const c10::WarningUtils::WarningHandlerGuard guard(&ignored);

  auto& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    const auto op = dispatcher.findSchema(name);
    if (!op || kViews.count(name.name)) continue;
    if (!op->hasKernelForDispatchKey(c10::DispatchKey::CUDA) && !(kComposites.count(name.name) && name.overload_name.empty())) continue;

    auto wrapper = std::make_unique<Wrapper>(op->getComputedKernelForDispatchKey(c10::DispatchKey::CUDA));
    auto kernel = c10::KernelFunction::makeFromBoxedFunctor(std::move(wrapper));
    // A registration lasts as long as its handle.
    new auto(dispatcher.registerImpl(name, c10::DispatchKey::CUDA, std::move(kernel), {}, nullptr, "stand-in GPU"));
  }
  return true;
}

[[maybe_unused]] const bool are_wrapped = wrap_operators();

}  // namespace
