// The convolutions of convolutions.h as an operation on tensors, with a backward pass.
#include "shim.h"

#include <ATen/ATen.h>
#include <ATen/record_function.h>
#include <torch/csrc/autograd/custom_function.h>

#include <vector>

#include "chunks.h"
#include "convolutions.h"
#include "gpu_norm.h"

namespace {

using at::Tensor;

// In the order of `Method` in src/convolution.rs.
enum class Method { kDirect, kWinograd, kDepthwise };

// The loops read raw memory, so this checks all that they assume.
m2t::ConvShape checked_shape(const Tensor& x, const Tensor& weight, int64_t stride, Method method) {
  TORCH_CHECK(x.dim() == 4 && weight.dim() == 4 && x.numel() > 0 && weight.numel() > 0, "a convolution needs four sides that are not 0");
  const auto kind = x.scalar_type();
  TORCH_CHECK(x.is_cpu() && weight.is_cpu() && weight.scalar_type() == kind && (kind == at::kFloat || kind == at::kDouble),
              "a convolution needs both tensors on the CPU, in float32 or in float64");
  const m2t::ConvShape shape{x.size(0), x.size(2), x.size(3), x.size(1), weight.size(0), weight.size(2), stride};
  const bool has_depthwise_loop = ((shape.kernel == 3 || shape.kernel == 5) && stride <= 2) || (shape.kernel == 7 && stride == 1);
  const bool fits = method == Method::kDepthwise
                        ? weight.size(1) == 1 && shape.to == shape.from && has_depthwise_loop
                        : weight.size(1) == shape.from && (method == Method::kDirect || (shape.kernel == 3 && stride == 1));
  TORCH_CHECK(fits && weight.size(3) == shape.kernel && shape.kernel % 2 == 1 && stride >= 1, "this method does not convolve ", x.sizes(),
              " with ", weight.sizes(), " at a stride of ", stride);
  return shape;
}

std::vector<int64_t> output_sides(const m2t::ConvShape& shape) {
  return {shape.images, shape.to, (shape.height - 1) / shape.stride + 1, (shape.width - 1) / shape.stride + 1};
}

// Returns a new tensor of these sides, which the function that `choose` takes from the method fills from a and b.
template <typename Choose>
Tensor computed(const m2t::ConvShape& shape, Method method, Choose choose, const Tensor& a, const Tensor& b, at::IntArrayRef sides) {
  const Tensor result = at::empty(sides, a.options(), at::MemoryFormat::ChannelsLast);
  const auto run = [&](const auto& all, auto zero) {
    using T = decltype(zero);
    m2t::Threads threads;
    const auto& own = method == Method::kDirect ? all.direct : method == Method::kWinograd ? all.winograd : all.depthwise;
    choose(own)(threads, shape, m2t::dense(a).template const_data_ptr<T>(), m2t::dense(b).template const_data_ptr<T>(), result.data_ptr<T>());
  };
  a.scalar_type() == at::kFloat ? run(m2t::convolutions().f32, float()) : run(m2t::convolutions().f64, double());
  return result;
}

class Convolution : public torch::autograd::Function<Convolution> {
 public:
  static Tensor forward(torch::autograd::AutogradContext* context, const Tensor& input, const Tensor& weight, int64_t stride, int64_t number) {
    const auto method = static_cast<Method>(number);
    const m2t::ConvShape shape = checked_shape(input, weight, stride, method);
    const Tensor x = m2t::dense(input);
    context->save_for_backward({x, weight});
    context->saved_data["stride"] = stride;
    context->saved_data["method"] = number;
    return computed(shape, method, [](const auto& of) { return of.forward; }, x, weight, output_sides(shape));
  }

  static torch::autograd::variable_list backward(torch::autograd::AutogradContext* context, torch::autograd::variable_list gradients) {
    const auto saved = context->get_saved_variables();
    const Tensor &x = saved[0], &weight = saved[1], dy = m2t::dense(gradients[0]);
    const auto method = static_cast<Method>(context->saved_data["method"].toInt());
    // `set_data` can replace a saved tensor without autograd noticing.
    const m2t::ConvShape shape = checked_shape(x, weight, context->saved_data["stride"].toInt(), method);
    TORCH_CHECK(dy.sizes() == output_sides(shape) && dy.scalar_type() == x.scalar_type(), "an operand was replaced after the forward pass");
    RECORD_FUNCTION(kBackward[static_cast<int>(method)], c10::ArrayRef<const c10::IValue>{});
    Tensor dx, dweight;
    if (context->needs_input_grad(1)) dweight = computed(shape, method, [](const auto& of) { return of.weight_gradient; }, x, dy, weight.sizes());
    if (context->needs_input_grad(0)) dx = computed(shape, method, [](const auto& of) { return of.input_gradient; }, dy, weight, x.sizes());
    return {dx, dweight, Tensor(), Tensor()};
  }

  static constexpr const char* kForward[] = {"m2t::direct", "m2t::winograd", "m2t::depthwise"};
  static constexpr const char* kBackward[] = {"m2t::direct_backward", "m2t::winograd_backward", "m2t::depthwise_backward"};
};

}  // namespace

extern "C" {

char* m2t_convolve(at::Tensor* x, at::Tensor* weight, int64_t stride, uint8_t method, at::Tensor* y) {
  return m2t::guarded([&] {
    RECORD_FUNCTION(Convolution::kForward[method], c10::ArrayRef<const c10::IValue>{});
    *y = Convolution::apply(*x, *weight, stride, int64_t{method});
  });
}

}  // extern "C"
