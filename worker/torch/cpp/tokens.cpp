// The operations of src/tokens.rs, with their backward passes.
#include "shim.h"

#include <ATen/ATen.h>
#include <torch/csrc/autograd/custom_function.h>

#include "chunks.h"

namespace {

using at::Tensor;
using torch::autograd::AutogradContext;
using torch::autograd::variable_list;

// The loops read raw memory, so this and the next two functions check all that they assume.
float* floats_of(const Tensor& x, at::IntArrayRef sides) {
  TORCH_CHECK(x.is_cpu() && x.is_contiguous() && x.sizes() == sides, "expected a contiguous tensor of ", sides, " on the CPU, not ", x.sizes());
  return x.data_ptr<float>();
}

m2t::ConvShape linear_shape(const Tensor& x, const Tensor& weight) {
  TORCH_CHECK(x.dim() == 2 && weight.dim() == 2 && x.numel() > 0 && weight.numel() > 0 && x.size(1) == weight.size(1),
              "a linear layer of ", weight.sizes(), " does not take ", x.sizes());
  return {x.size(0), 1, 1, x.size(1), weight.size(0), 1, 1};
}

m2t::Heads heads_of(const Tensor& x, const m2t::AttentionShape& shape, int64_t n_tokens) {
  const bool fits = x.sizes() == at::IntArrayRef{shape.images, shape.heads, n_tokens, shape.width} && x.numel() > 0;
  TORCH_CHECK(fits && x.is_cpu() && (x.stride(3) == 1 || shape.width == 1) && shape.scale > 0, "this attention does not take ", x.sizes());
  return {x.data_ptr<float>(), x.stride(0), x.stride(1), x.stride(2)};
}

// Each function of a linear layer has m2t's loops for a CPU, and libtorch's operators for a GPU.
Tensor linear_output(const Tensor& x, const Tensor& weight, const std::optional<Tensor>& bias, bool has_gelu) {
  if (!x.is_cpu()) return at::linear(has_gelu ? at::gelu(x) : x, weight, bias);

  const m2t::ConvShape shape = linear_shape(x, weight);
  const m2t::LinearOperands operands{floats_of(x, x.sizes()), floats_of(weight, weight.sizes()), bias ? floats_of(*bias, {shape.to}) : nullptr, has_gelu};
  const Tensor y = at::empty({shape.images, shape.to}, x.options());
  m2t::Threads threads;
  m2t::convolutions().tokens.linear(threads, shape, operands, y.data_ptr<float>());
  return y;
}

Tensor linear_input_gradient(const m2t::ConvShape& shape, const Tensor& dy, const Tensor& weight) {
  if (!dy.is_cpu()) return dy.mm(weight);

  const Tensor dx = at::empty({shape.images, shape.from}, dy.options());
  m2t::Threads threads;
  m2t::convolutions().f32.direct.input_gradient(threads, shape, floats_of(dy, {shape.images, shape.to}), floats_of(weight, weight.sizes()), dx.data_ptr<float>());
  return dx;
}

Tensor linear_weight_gradient(const m2t::ConvShape& shape, const Tensor& dy, const Tensor& x) {
  if (!dy.is_cpu()) return dy.t().mm(x);

  const Tensor dweight = at::empty({shape.to, shape.from}, dy.options());
  m2t::Threads threads;
  m2t::convolutions().f32.direct.weight_gradient(threads, shape, floats_of(x, x.sizes()), floats_of(dy, {shape.images, shape.to}), dweight.data_ptr<float>());
  return dweight;
}

// Turns the gradient of gelu(x) into that of x, and returns gelu(x) if the weight needs it.
Tensor undo_gelu(const Tensor& x, Tensor& gradient, bool needs_value) {
  if (!x.is_cpu()) {
    at::gelu_backward_out(gradient, gradient, x);
    return needs_value ? at::gelu(x) : Tensor();
  }

  const Tensor y = at::empty_like(x);
  float *from = floats_of(x, x.sizes()), *to = floats_of(y, x.sizes()), *changed = floats_of(gradient, x.sizes());
  m2t::in_pieces(x.numel(), [&](int64_t at, int64_t n) { m2t::convolutions().tokens.gelu_backward(from + at, n, to + at, changed + at); });
  return y;
}

struct TokenLinear : torch::autograd::Function<TokenLinear> {
  static Tensor forward(AutogradContext* context, const Tensor& x, const Tensor& weight, const std::optional<Tensor>& bias, bool has_gelu) {
    context->save_for_backward({x, weight});
    context->saved_data["has_gelu"] = has_gelu;
    context->saved_data["has_bias"] = bias.has_value();
    return linear_output(x, weight, bias, has_gelu);
  }

  static variable_list backward(AutogradContext* context, variable_list gradients) {
    const auto saved = context->get_saved_variables();
    const Tensor &x = saved[0], &weight = saved[1], dy = gradients[0].contiguous();
    const m2t::ConvShape shape = linear_shape(x, weight);
    const bool has_gelu = context->saved_data["has_gelu"].toBool();

    Tensor dx, dweight, dbias;
    if (context->saved_data["has_bias"].toBool() && context->needs_input_grad(2)) dbias = dy.sum(0);
    if (context->needs_input_grad(0) || has_gelu) dx = linear_input_gradient(shape, dy, weight);
    const Tensor input = has_gelu ? undo_gelu(x, dx, context->needs_input_grad(1)) : x;
    if (context->needs_input_grad(1)) dweight = linear_weight_gradient(shape, dy, input);
    return {dx, dweight, dbias, Tensor()};
  }
};

Tensor with_adjacent_channels(const Tensor& x) { return x.stride(-1) == 1 ? x : x.contiguous(); }

// Returns a tensor of the same sides whose heads lie side by side, as the layers around an attention have them.
Tensor empty_by_token(const Tensor& x) {
  return at::empty_permuted(x.sizes(), {0, 2, 1, 3}, x.options());
}

// These take queries, keys and values.
m2t::AttentionShape attention_shape(const variable_list& of, double scale) {
  return {of[0].size(0), of[0].size(1), of[0].size(2), of[1].size(2), of[0].size(3), static_cast<float>(scale)};
}

m2t::AttentionOperands attention_operands(const variable_list& of, const m2t::AttentionShape& shape) {
  return {heads_of(of[0], shape, shape.queries), heads_of(of[1], shape, shape.keys), heads_of(of[2], shape, shape.keys)};
}

struct TokenAttention : torch::autograd::Function<TokenAttention> {
  static Tensor forward(AutogradContext* context, const Tensor& query, const Tensor& key, const Tensor& value, double scale) {
    const variable_list inputs{query, key, value};
    context->save_for_backward(inputs);
    context->saved_data["scale"] = scale;

    const m2t::AttentionShape shape = attention_shape(inputs, scale);
    const Tensor y = empty_by_token(query);
    m2t::Threads threads;
    m2t::convolutions().tokens.attend(threads, shape, attention_operands(inputs, shape), heads_of(y, shape, shape.queries));
    return y;
  }

  static variable_list backward(AutogradContext* context, variable_list gradients) {
    const variable_list inputs = context->get_saved_variables();
    const m2t::AttentionShape shape = attention_shape(inputs, context->saved_data["scale"].toDouble());
    const Tensor dy = with_adjacent_channels(gradients[0]);

    const variable_list found{empty_by_token(inputs[0]), empty_by_token(inputs[1]), empty_by_token(inputs[2]), Tensor()};
    m2t::Threads threads;
    m2t::convolutions().tokens.attend_backward(threads, shape, attention_operands(inputs, shape), heads_of(dy, shape, shape.queries),
                                               attention_operands(found, shape));
    return found;
  }
};

}  // namespace

extern "C" {

char* m2t_linear(const at::Tensor* x, const at::Tensor* weight, const at::Tensor* bias, uint8_t has_gelu, at::Tensor* y) {
  return m2t::guarded([&] {
    RECORD_FUNCTION("m2t::linear", c10::ArrayRef<const c10::IValue>{});
    const auto added = bias ? std::optional(bias->contiguous()) : std::nullopt;
    const Tensor rows = TokenLinear::apply(x->flatten(0, -2).contiguous(), weight->contiguous(), added, has_gelu != 0);

    auto sides = x->sizes().vec();
    sides.back() = weight->size(0);
    *y = at::_unsafe_view(rows, sides);
  });
}

char* m2t_attend(const at::Tensor* query, const at::Tensor* key, const at::Tensor* value, double scale, at::Tensor* y) {
  return m2t::guarded([&] {
    RECORD_FUNCTION("m2t::attention", c10::ArrayRef<const c10::IValue>{});
    *y = TokenAttention::apply(with_adjacent_channels(*query), with_adjacent_channels(*key), with_adjacent_channels(*value), scale);
  });
}

}  // extern "C"
