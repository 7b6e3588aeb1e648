// Batch normalisation fused with the residual addition and the activation that follow it.
//
// The entries check their tensors and decide who computes: cpu_norm.h or gpu_norm.h where they serve, and otherwise
// libtorch's operations.
#include "shim.h"

#include <ATen/ATen.h>
#include <ATen/record_function.h>

#include <optional>

#include "cpu_norm.h"
#include "gpu_norm.h"
#include "norm_checks.h"

namespace {

using at::Tensor;
using m2t::check_activation;
using m2t::check_layer;
using m2t::check_values_a_channel;
using m2t::cpu::has_loops;
using m2t::gpu::Layer;
using m2t::gpu::Operation;

Layer checked_layer(Tensor* x, Tensor* weight, Tensor* bias, Tensor* mean, Tensor* variance, double epsilon, Tensor* residual,
                    uint8_t activation) {
  check_layer(*x, *weight, *bias, *mean, *variance, residual);
  return {*x, *weight, *bias, *mean, *variance, residual ? *residual : Tensor(), epsilon, static_cast<m2t::Activation>(activation)};
}

// The CPU has no loops for float16. It computes in float32 and rounds the result once, as the kernels of a GPU do.
bool needs_widening(const Tensor& x) { return x.is_cpu() && x.scalar_type() == at::kHalf; }

Layer widened(Layer layer) {
  layer.x = layer.x.to(at::kFloat);
  if (layer.residual.defined()) layer.residual = layer.residual.to(at::kFloat);
  return layer;
}

void find_moments(const Tensor& x, Tensor* mean, Tensor* variance) {
  if (needs_widening(x)) return find_moments(x.to(at::kFloat), mean, variance);
  if (has_loops(x)) return m2t::cpu::moments(x, mean, variance);
  std::tie(*mean, *variance) = at::batch_norm_update_stats(x, {}, {}, 0.0);
}

Tensor with_what_follows(Tensor y, const Layer& of) {
  if (of.residual.defined()) y.add_(of.residual);
  if (of.activation == m2t::Activation::kSilu) return at::silu(y);
  return of.activation == m2t::Activation::kHardSwish ? at::hardswish(y) : of.is_rectified() ? y.relu_() : y;
}

// Without a momentum it normalises by the layer's statistics.
Tensor by_libtorch(const Layer& of, std::optional<double> momentum) {
  const Tensor y = at::batch_norm(of.x, of.weight, of.bias, of.mean, of.variance, momentum.has_value(), momentum.value_or(0), of.epsilon, true);
  return with_what_follows(y, of);
}

Tensor plain_norm(const Layer& of) {
  if (needs_widening(of.x)) return plain_norm(widened(of)).to(at::kHalf);
  return has_loops(of.x) ? m2t::cpu::normalise(of) : by_libtorch(of, std::nullopt);
}

Tensor trainable_norm(const Layer& of, std::optional<double> momentum) {
  if (needs_widening(of.x)) return trainable_norm(widened(of), momentum).to(at::kHalf);
  return has_loops(of.x) ? m2t::cpu::batch_norm(of, momentum) : by_libtorch(of, momentum);
}

// The CPU rounds the product before it adds. A GPU saves a kernel.
void add_share(const Tensor& sum, const Tensor& x, double share) { sum.is_cpu() ? sum.add_(x * share) : sum.add_(x, share); }

}  // namespace

extern "C" {

// Replaces `mean` and `variance` by new tensors, in float32 at least.
char* m2t_moments(at::Tensor* x, at::Tensor* mean, at::Tensor* variance) {
  return m2t::guarded([&] {
    at::NoGradGuard no_gradient;
    RECORD_FUNCTION("m2t::moments", c10::ArrayRef<const c10::IValue>{});
    check_activation(*x);
    check_values_a_channel(*x, 1);
    find_moments(*x, mean, variance);
  });
}

// Has no backward pass and may overwrite x. `residual` may be null.
char* m2t_normalise(at::Tensor* x, at::Tensor* weight, at::Tensor* bias, at::Tensor* mean, at::Tensor* variance, double epsilon,
                    at::Tensor* residual, uint8_t activation, at::Tensor** out) {
  return m2t::guarded([&] {
    at::NoGradGuard no_gradient;
    RECORD_FUNCTION("m2t::normalise", c10::ArrayRef<const c10::IValue>{});
    const Layer layer = checked_layer(x, weight, bias, mean, variance, epsilon, residual, activation);
    *out = new Tensor(serves(Operation::kNormalise, layer) ? m2t::gpu::normalise(layer) : plain_norm(layer));
  });
}

// As m2t_normalise, after it has added shares of the batch's moments to `mean` and `variance`, which it may overwrite.
// Replaces `batch_mean` and `batch_variance` as m2t_moments does.
char* m2t_blended_norm(at::Tensor* x, at::Tensor* weight, at::Tensor* bias, at::Tensor* mean, at::Tensor* variance, double mean_share,
                       double variance_share, double epsilon, at::Tensor* residual, uint8_t activation, at::Tensor* batch_mean,
                       at::Tensor* batch_variance, at::Tensor** out) {
  return m2t::guarded([&] {
    at::NoGradGuard no_gradient;
    RECORD_FUNCTION("m2t::blended_norm", c10::ArrayRef<const c10::IValue>{});
    const Layer layer = checked_layer(x, weight, bias, mean, variance, epsilon, residual, activation);
    check_values_a_channel(*x, 1);
    if (serves(Operation::kBlendedNorm, layer)) {
      *out = new Tensor(m2t::gpu::blended_norm(layer, {mean_share, variance_share}, batch_mean, batch_variance));
      return;
    }
    find_moments(*x, batch_mean, batch_variance);
    add_share(*mean, *batch_mean, mean_share);
    add_share(*variance, *batch_variance, variance_share);
    *out = new Tensor(plain_norm(layer));
  });
}

char* m2t_batch_norm(at::Tensor* x, at::Tensor* weight, at::Tensor* bias, at::Tensor* running_mean, at::Tensor* running_variance,
                     double momentum, double epsilon, at::Tensor* residual, uint8_t activation, at::Tensor** out) {
  return m2t::guarded([&] {
    RECORD_FUNCTION("m2t::batch_norm", c10::ArrayRef<const c10::IValue>{});
    const Layer layer = checked_layer(x, weight, bias, running_mean, running_variance, epsilon, residual, activation);
    // The unbiased variance divides by one less.
    check_values_a_channel(*x, 2);
    *out = new Tensor(serves(Operation::kBatchNorm, layer) ? m2t::gpu::batch_norm(layer, momentum) : trainable_norm(layer, momentum));
  });
}

// As m2t_normalise, with a backward pass.
char* m2t_fixed_norm(at::Tensor* x, at::Tensor* weight, at::Tensor* bias, at::Tensor* mean, at::Tensor* variance, double epsilon,
                     at::Tensor* residual, uint8_t activation, at::Tensor** out) {
  return m2t::guarded([&] {
    RECORD_FUNCTION("m2t::fixed_norm", c10::ArrayRef<const c10::IValue>{});
    const Layer layer = checked_layer(x, weight, bias, mean, variance, epsilon, residual, activation);
    *out = new Tensor(serves(Operation::kFixedNorm, layer) ? m2t::gpu::fixed_norm(layer) : trainable_norm(layer, std::nullopt));
  });
}

}  // extern "C"
