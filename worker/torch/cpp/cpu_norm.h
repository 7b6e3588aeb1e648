// The fused norms of CPUs, as operations on tensors. norm.cpp checks the tensors and decides who computes.
#pragma once
#include <ATen/core/Tensor.h>

#include <optional>

#include "gpu_norm.h"

namespace m2t::cpu {

// Whether there are loops for the device and the type of x. The other functions require that.
bool has_loops(const at::Tensor& x);

// Replaces `mean` and `variance` by new tensors, in float32 at least. The variance is biased.
void moments(const at::Tensor& x, at::Tensor* mean, at::Tensor* variance);

// Has no backward pass and may overwrite x.
at::Tensor normalise(const gpu::Layer& of);

// Has a backward pass. Without a momentum it normalises by the layer's statistics.
at::Tensor batch_norm(const gpu::Layer& of, std::optional<double> momentum);

}  // namespace m2t::cpu
