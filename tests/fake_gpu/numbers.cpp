#include "numbers.h"

#include <ATen/EmptyTensor.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/native_batch_norm.h>
#include <ATen/ops/native_batch_norm_backward.h>
#include <ATen/ops/scalar_tensor.h>

#include <set>

#include "device.h"

namespace fake {
namespace {

using at::Tensor;
using torch::jit::Stack;

// CUDA computes these in float32 from 16-bit operands. Most CPUs are also much faster that way.
const std::set<std::string> kInFloat32{"aten::batch_norm_update_stats", "aten::mm", "aten::addmm", "aten::bmm",
                                       "aten::native_layer_norm", "aten::native_layer_norm_backward"};

// Returns a CPU tensor with the same memory.
Tensor alias(const Tensor& x) {
  if (!x.is_cuda()) return x;
  if (x.numel() == 0) return at::detail::empty_cpu(x.sizes(), x.scalar_type());
  return at::from_blob(mapped(x.const_data_ptr()), x.sizes(), x.strides(), x.scalar_type());
}

Tensor widened(const Tensor& x) { return at::isReducedFloatingType(x.scalar_type()) ? x.to(at::kFloat) : x; }

Tensor in_float64(const Tensor& x) { return x.to(at::kDouble); }

bool holds_tensors(const c10::IValue& value) { return value.isTensorList() || value.isOptionalTensorList(); }

// Returns arguments for the CPU, with each defined tensor replaced.
Stack replaced(Stack values, Tensor (*replace)(const Tensor&)) {
  for (c10::IValue& value : values) {
    if (value.isTensor() && value.toTensor().defined()) {
      value = replace(value.toTensor());
    } else if (holds_tensors(value)) {
      auto list = value.toList().copy();
      for (size_t i = 0; i < list.size(); ++i) list.set(i, replaced({list.get(i)}, replace)[0]);
      value = list;
    } else if (value.isDevice()) {
      value = c10::Device(c10::kCPU);
    }
  }
  return values;
}

// `arguments` keeps the tensors alive: a boxed call drops its own before it has copied several `out` results.
Stack call(const c10::OperatorHandle& op, const Stack& arguments) {
  Stack stack = arguments;
  op.callBoxed(stack);
  return stack;
}

// For a strided 1×1 weight of few channels, oneDNN writes beyond its buffer, unless the type is float64.
Stack convolve(const c10::OperatorHandle& op, const Stack& arguments) {
  const Tensor& weight = arguments[*op.schema().argumentIndexWithName("weight")].toTensor();
  const bool is_narrow = weight.size(1) < 16 && weight.size(2) == 1;
  return call(op, replaced(arguments, is_narrow || current_operator().has_other_rounding ? in_float64 : widened));
}

Stack cudnn_batch_norm(const std::string& name, const Stack& given) {
  const auto x = [&](int i) { return given[i].isNone() ? Tensor() : given[i].toTensor(); };
  const double epsilon = given[7].toDouble();

  const auto [first, second, third] =
      name == "aten::cudnn_batch_norm"
          ? at::native_batch_norm(x(0), x(1), x(2), x(3), x(4), given[5].toBool(), given[6].toDouble(), epsilon)
          : at::native_batch_norm_backward(x(1), x(0), x(2), x(3), x(4), x(5), x(6), true, epsilon, {true, true, true});
  return {first, second, third};
}

// Serves each fused attention of CUDA, and its backward pass, whose first argument is the gradient.
Stack attend(const c10::FunctionSchema& schema, const Stack& arguments) {
  const auto named = [&](const char* name) {
    const auto index = schema.argumentIndexWithName(name);
    return index ? arguments[*index] : c10::IValue();
  };
  if (named("dropout_p").toDouble() > 0 || named("is_causal").toBool()) fake_unsupported("causal attention, or its dropout");

  const Tensor query = named("query").toTensor();
  const Tensor key = named("key").toTensor();
  const Tensor value = named("value").toTensor();
  const double scale = named("scale").toOptional<double>().value_or(1 / std::sqrt(query.size(-1)));

  const Tensor scores = query.matmul(key.mT()).mul_(scale);
  const std::vector<Tensor> biases = tensors_of(named("attn_bias"));
  for (const Tensor& bias : biases) scores.add_(bias);
  const Tensor weights = scores.softmax(-1);
  if (schema.argumentIndexWithName("query") == 0) return {weights.matmul(value)};

  const Tensor& gradient = arguments[0].toTensor();
  const Tensor of_weights = gradient.matmul(value.mT());
  const Tensor of_scores = weights.mul(of_weights.sub(weights.mul(of_weights).sum(-1, true)));
  if (injected(selected()) == "wrong-attention") of_scores.narrow(-1, 0, key.size(-2) / 2).zero_();
  return {of_scores.matmul(key).mul_(scale), of_scores.mT().matmul(query).mul_(scale), weights.mT().matmul(gradient), of_scores};
}

// Only CUDA's softmax and its gradient convert between float16 and float32, which their last argument asks for.
Stack softmax(const c10::OperatorHandle& op, Stack arguments) {
  arguments.back() = arguments.back().isBool() ? c10::IValue(false) : c10::IValue(arguments[0].toTensor().scalar_type());
  return call(op, arguments);
}

bool divides_by_host_number(const c10::OperatorHandle& op, const Stack& arguments) {
  const auto& [name, overload] = op.operator_name();
  const bool is_division = (name == "aten::div" || name == "aten::div_") && (overload == "Tensor" || overload == "out");
  return is_division && arguments[1].toTensor().is_cpu() && arguments[0].toTensor().is_floating_point();
}

// CUDA divides by a number of the host through its reciprocal, which rounds twice.
Stack multiply_by_reciprocal(const c10::OperatorHandle& division, Stack arguments) {
  const Tensor reciprocal = at::scalar_tensor(1.0 / arguments[1].toTensor().item<double>(), at::kDouble);
  reciprocal.unsafeGetTensorImpl()->set_wrapped_number(true);
  arguments[1] = reciprocal;

  const auto& [name, overload] = division.operator_name();
  const char* product = name == "aten::div" ? "aten::mul" : "aten::mul_";
  return call(c10::Dispatcher::singleton().findSchemaOrThrow(product, overload.c_str()), arguments);
}

// For an operator that only CUDA has, it may return only the first results.
Stack compute(const c10::OperatorHandle& op, const Stack& on_device) {
  const auto& [name, overload] = op.operator_name();
  const Stack arguments = replaced(on_device, alias);

  if (name.rfind("aten::convolution", 0) == 0) return convolve(op, arguments);
  if (name.rfind("aten::cudnn_batch_norm", 0) == 0) return cudnn_batch_norm(name, arguments);
  if (name.rfind("aten::_scaled_dot_product_", 0) == 0) return attend(op.schema(), replaced(arguments, widened));
  if (name.rfind("aten::_softmax", 0) == 0 && overload.empty()) return softmax(op, replaced(arguments, widened));
  if (divides_by_host_number(op, on_device)) return multiply_by_reciprocal(op, arguments);
  return call(op, overload.empty() && kInFloat32.count(name) ? replaced(arguments, widened) : arguments);
}

void store(const Tensor& computed, const Tensor& result) {
  if (computed.numel() == 0 || mapped(result.const_data_ptr()) == computed.const_data_ptr()) return;
  // The real operator has read 0 for a size that depends on the numbers.
  if (result.numel() == 0) result.resize_(computed.sizes());
  alias(result).copy_(computed.reshape(result.sizes()));
}

bool has_large_tensor(const Stack& values) {
  const std::vector<Tensor> tensors = tensors_of(values);
  return std::any_of(tensors.begin(), tensors.end(), [](const Tensor& x) { return is_skipped(x.nbytes()); });
}

// m2t's check of its norm kernels takes the maximum of their errors. With 0 there, a dry run keeps the kernels.
bool is_left_out(const std::string& name, const Stack& arguments, const Stack& results) {
  return name == "aten::max" || name.rfind("aten::convolution", 0) == 0 || has_large_tensor(arguments) || has_large_tensor(results);
}

// Results on the device are 0. Those on the host are 1, because m2t does not verify steps whose gradient is 0.
// An offloaded state stays untouched, so that its pages need none of the host's memory.
void make_up(const Tensor& result) {
  constexpr size_t kMostPageableBytes = 32 << 20;
  if (result.is_cpu()) {
    if (result.nbytes() <= kMostPageableBytes || is_pinned(result.const_data_ptr())) result.fill_(1);
  } else if (result.is_non_overlapping_and_dense()) {
    clear(result.const_data_ptr(), result.nbytes());
  }
}

}  // namespace

std::vector<Tensor> tensors_of(c10::ArrayRef<c10::IValue> values) {
  std::vector<Tensor> found;
  for (const c10::IValue& value : values) {
    if (value.isTensor() && value.toTensor().defined()) {
      found.push_back(value.toTensor());
    } else if (holds_tensors(value)) {
      for (const Tensor& x : tensors_of(value.toListRef())) found.push_back(x);
    }
  }
  return found;
}

bool is_written(const c10::FunctionSchema& schema, const Stack& arguments, size_t i) {
  // The schemas of BatchNorm do not declare that it writes the running statistics in training.
  const bool is_norm = schema.name() == "aten::native_batch_norm" || schema.name() == "aten::cudnn_batch_norm";
  if (is_norm && (i == 3 || i == 4)) return arguments[5].toBool();

  const c10::AliasInfo* info = schema.arguments()[i].alias_info();
  return info && info->isWrite();
}

void fill_in_numbers(const c10::OperatorHandle& op, const Stack& arguments, Stack& results) {
  const at::AutoDispatchBelowADInplaceOrView below_autograd;
  if (is_dry() && is_left_out(op.schema().name(), arguments, results)) {
    for (const Tensor& result : tensors_of(results)) make_up(result);
    return;
  }

  const Stack computed = compute(op, arguments);
  for (size_t i = 0; i < std::min(computed.size(), results.size()); ++i) {
    if (computed[i].isScalar()) results[i] = computed[i];
    const std::vector<Tensor> from = tensors_of(computed[i]);
    const std::vector<Tensor> to = tensors_of(results[i]);
    for (size_t j = 0; j < std::min(from.size(), to.size()); ++j) store(from[j], to[j]);
  }
}

}  // namespace fake
