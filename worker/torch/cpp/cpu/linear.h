// A linear layer on tokens. It adds its bias, and applies a GELU to its input, while these are in the cache.
#pragma once
#include "direct.h"
#include "functions.h"

namespace m2t {
namespace {
namespace linear {

void forward(Team& team, const ConvShape& shape, const LinearOperands& of, float* y) {
  const direct::Packed<float> right(team, shape.from, shape.to);
  right.fill_transposed(team, of.weight);

  // One more vector than a power of two keeps the rows in different sets of the cache.
  const int64_t stride = of.has_gelu ? round_up(shape.from, kLanes<float>) + kLanes<float> : 0;
  const auto rows = [&](Range tokens, float* scratch) -> Factor<float> {
    const float* x = of.x + tokens.first * shape.from;
    if (!of.has_gelu) return {x, shape.from, 1};

    for (int64_t token = 0; token < tokens.n; ++token) {
      for (int64_t c = 0; c < shape.from; c += kLanes<float>) {
        store(scratch + token * stride + c, gelu(Lanes<float>(shape.from - c).load(x + token * shape.from + c)).value);
      }
    }
    return {scratch, stride, 1};
  };
  direct::multiply_pixels(team, shape.images, stride, rows, right, y, of.bias);
}

void gelu_backward(const float* x, int64_t n, float* y, float* gradient) {
  for (int64_t i = 0; i < n; i += kLanes<float>) {
    const Lanes<float> lanes(n - i);
    const Gelu found = gelu(lanes.load(x + i));
    lanes.store(y + i, found.value);
    lanes.store(gradient + i, lanes.load(gradient + i) * found.slope);
  }
}

}  // namespace linear
}  // namespace
}  // namespace m2t
