// The fused norms of GPUs, as operations on tensors. norm.cpp checks the tensors and decides who computes.
#pragma once
#include <ATen/core/Tensor.h>

#include "kernels.h"

namespace m2t {

// Returns x with its channels last and without gaps.
inline at::Tensor dense(const at::Tensor& x) { return x.dim() == 4 ? x.contiguous(at::MemoryFormat::ChannelsLast) : x.contiguous(); }

namespace gpu {

// In the order of `Operation` in src/norm/kernels.rs.
enum class Operation { kNormalise, kBlendedNorm, kBatchNorm, kFixedNorm };

// The tensors of one normalisation. `residual` may be undefined.
struct Layer {
  at::Tensor x, weight, bias, mean, variance, residual;
  double epsilon;
  Activation activation;

  bool is_rectified() const { return activation == Activation::kRelu; }
};

// What a layer adds of the batch's moments to its own mean and variance.
struct Shares {
  double mean, variance;
};

// Whether the kernels are in use for this operation, and take these tensors.
bool serves(Operation operation, const Layer& layer);

// These may overwrite x. The second replaces `mean` and `variance` by the batch's moments.
at::Tensor normalise(const Layer& layer);
at::Tensor blended_norm(const Layer& layer, Shares shares, at::Tensor* mean, at::Tensor* variance);

// These have a backward pass. The first moves the layer's mean and variance towards the batch's.
at::Tensor batch_norm(const Layer& layer, double momentum);
at::Tensor fixed_norm(const Layer& layer);

}  // namespace gpu
}  // namespace m2t
