// The kernels of the backward pass.
#ifndef M2T_NORM_BACKWARD_H
#define M2T_NORM_BACKWARD_H

#include "norm_forward.h"

namespace m2t::gpu {

// Returns the gradient before the ReLU. After an addition only y tells where the ReLU was active.
template <typename T, int W>
M2T_DEVICE Values<W> before_relu(const Arguments& a, long long at, const Values<W>& x, const Scaling<W>& scaling) {
  Values<W> g = load<T, W>(a.dy, at);
  if (a.dy_of_fork) {
    const Values<W> more = load<T, W>(a.dy_of_fork, at);
    // Rounded, so that both kernels of the pass see the same gradient.
    M2T_UNROLL for (int k = 0; k < W; ++k) g[k] = rounded<T>(g[k] + more[k]);
  }
  if (a.y) {
    const Values<W> y = load<T, W>(a.y, at);
    M2T_UNROLL for (int k = 0; k < W; ++k) g[k] = y[k] <= 0 ? 0 : g[k];
  } else if (a.is_rectified) {
    M2T_UNROLL for (int k = 0; k < W; ++k) g[k] = scaling.of(x, k) <= 0 ? 0 : g[k];
  }
  return g;
}

// Σg and Σg·(x − mean), where g is the gradient before the ReLU. It is also that of the residual.
template <typename T, int W>
struct GradientSums {
  static constexpr int kPhases = 2;
  ThreadSums<W> sums;

  M2T_DEVICE void run(int phase, const Arguments& a, const Thread& thread) {
    if (phase == 0) add(a, thread);
    if (phase == 1) sums.write(a, thread);
  }

  M2T_DEVICE void add(const Arguments& a, const Thread& thread) {
    const Walk walk(a.grid, thread);
    if (walk.is_idle(a.grid)) return;
    const Scaling<W> scaling(a.used, a.grid.channels, walk.channel);
    Values<W> sum{}, along{};
    for (long long at = walk.begin; at < walk.end; at += walk.stride) {
      const Values<W> x = load<T, W>(a.x, at);
      const Values<W> g = before_relu<T, W>(a, at, x, scaling);
      M2T_UNROLL for (int k = 0; k < W; ++k) {
        sum[k] += g[k];
        along[k] = fmaf(g[k], x[k] - scaling.mean[k], along[k]);
      }
      if (a.dresidual) store<T, W>(a.dresidual, at, g);
    }
    sums.put(thread, sum, along);
  }
};

// dx = g·scale − (x − mean)·slope − level. Slope and level are the paths through the batch's variance and mean. The blocks
// of slab 0 also write the gradients of weight and bias.
template <typename T, int W>
struct InputGradient {
  static constexpr int kPhases = 3;
  SlabSums sums;
  float slopes[kMaxTile], levels[kMaxTile];

  M2T_DEVICE void run(int phase, const Arguments& a, const Thread& thread) {
    if (phase == 0) sums.read(a, thread);
    if (phase == 1) find_paths(a, thread);
    if (phase == 2) apply(a, thread);
  }

  M2T_DEVICE void find_paths(const Arguments& a, const Thread& thread) {
    const Cell cell(a.grid, thread);
    if (cell.row > 0 || cell.is_idle(a.grid)) return;
    const long long n_channels = a.grid.channels;
    const float inverse = a.used[kInverse * n_channels + cell.channel];
    const float dbias = sums.total(a.grid, cell, kFirst);
    const float dweight = sums.total(a.grid, cell, kSecond) * inverse;
    const float share = a.used[kScale * n_channels + cell.channel] / a.grid.rows;
    slopes[cell.column] = a.is_by_batch ? share * inverse * dweight : 0;
    levels[cell.column] = a.is_by_batch ? share * dbias : 0;
    if (thread.slab == 0) {
      a.dweight[cell.channel] = dweight;
      a.dbias[cell.channel] = dbias;
    }
  }

  M2T_DEVICE void apply(const Arguments& a, const Thread& thread) const {
    const Walk walk(a.grid, thread);
    if (walk.is_idle(a.grid)) return;
    const Scaling<W> scaling(a.used, a.grid.channels, walk.channel);
    const Values<W> slope = values_at<W>(slopes + walk.in_tile);
    const Values<W> level = values_at<W>(levels + walk.in_tile);
    for (long long at = walk.begin; at < walk.end; at += walk.stride) {
      const Values<W> x = load<T, W>(a.x, at);
      Values<W> g = before_relu<T, W>(a, at, x, scaling);
      M2T_UNROLL for (int k = 0; k < W; ++k) g[k] = fmaf(g[k], scaling.scale[k], -fmaf(x[k] - scaling.mean[k], slope[k], level[k]));
      store<T, W>(a.dx, at, g);
    }
  }
};

}  // namespace m2t::gpu

#endif
