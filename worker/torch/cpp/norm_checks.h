// The loops and kernels of the norms read raw memory, so every entry checks its tensors first, on any device.
#pragma once
#include <ATen/core/Tensor.h>

namespace m2t {

inline void check_activation(const at::Tensor& x) {
  TORCH_CHECK(x.defined() && (x.dim() == 2 || x.dim() == 4), "an activation must be [B, C] or [B, C, H, W]");
}

// For an activation whose moments are taken.
inline void check_values_a_channel(const at::Tensor& x, int64_t least) {
  TORCH_CHECK(x.size(1) > 0 && x.numel() / x.size(1) >= least, "an activation of ", x.sizes(), " has fewer than ", least,
              " values per channel");
}

inline void check_per_channel(const at::Tensor& x, const at::Tensor& vector, const char* name) {
  TORCH_CHECK(vector.defined() && vector.dim() == 1 && vector.size(0) == x.size(1) && vector.device() == x.device(), "the ", name,
              " must be [", x.size(1), "] and on ", x.device(), ", as the activation's channels are");
}

inline void check_like(const at::Tensor& x, const at::Tensor& other, const char* name) {
  TORCH_CHECK(other.defined() && other.sizes() == x.sizes() && other.scalar_type() == x.scalar_type() && other.device() == x.device(),
              "the ", name, " must be ", x.sizes(), " of ", x.scalar_type(), " on ", x.device(), ", as the activation is");
}

// `residual` may be null.
inline void check_layer(const at::Tensor& x, const at::Tensor& weight, const at::Tensor& bias, const at::Tensor& mean,
                        const at::Tensor& variance, const at::Tensor* residual) {
  check_activation(x);
  check_per_channel(x, weight, "weight");
  check_per_channel(x, bias, "bias");
  check_per_channel(x, mean, "mean");
  check_per_channel(x, variance, "variance");
  if (residual) check_like(x, *residual, "residual");
}

}  // namespace m2t
