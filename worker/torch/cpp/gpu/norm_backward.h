// The kernels of the backward pass.
#ifndef M2T_NORM_BACKWARD_H
#define M2T_NORM_BACKWARD_H

#include "norm_forward.h"

namespace m2t::gpu {

// A thread keeps five numbers for each of its channels. With eight channels, they and the loads in flight do not fit into 64
// registers. A multiprocessor then holds one block, whose threads load twice as many rows at once.
template <int W>
constexpr int kBackwardBlocks = W > 4 ? 1 : 2;

// Calls `use(at, x, g)` for each of a thread's rows, where g is the gradient before the ReLU. After an addition only y
// tells where the ReLU was active.
//
// Each set of activations has its own loop, because a load behind a branch would wait for the loads before it.
template <typename T, int W, typename Use>
M2T_DEVICE void pass_gradients(const Arguments& a, const Walk& walk, const Scaling<W>& scaling, Use use) {
  const auto joined = [](Values<W> g, const Values<W>& more) {
    // Rounded, so that both kernels of the pass see the same gradient.
    M2T_UNROLL for (int k = 0; k < W; ++k) g[k] = rounded<T>(g[k] + more[k]);
    return g;
  };
  const auto by_y = [&](long long at, const Values<W>& x, Values<W> g, const Values<W>& y) {
    M2T_UNROLL for (int k = 0; k < W; ++k) g[k] = y[k] <= 0 ? 0 : g[k];
    use(at, x, g);
  };
  const auto by_x = [&](long long at, const Values<W>& x, Values<W> g) {
    M2T_UNROLL for (int k = 0; k < W; ++k) {
      const float y = scaling.of(x, k);
      if (a.then == Arguments::kRelu && y <= 0) g[k] = 0;
      if (a.then == Arguments::kSilu) g[k] *= sigmoid(y) * fmaf(y, 1 - sigmoid(y), 1.f);
    }
    use(at, x, g);
  };
  constexpr int kBlocksHere = kBackwardBlocks<W>;
  using Row = const Values<W>*;
  if (a.y && a.dy_of_fork) {
    walk.pass<T, W, kBlocksHere>({a.x, a.dy, a.dy_of_fork, a.y},
                                 [&](long long at, Row row) { by_y(at, row[0], joined(row[1], row[2]), row[3]); });
  } else if (a.y) {
    walk.pass<T, W, kBlocksHere>({a.x, a.dy, a.y}, [&](long long at, Row row) { by_y(at, row[0], row[1], row[2]); });
  } else if (a.dy_of_fork) {
    walk.pass<T, W, kBlocksHere>({a.x, a.dy, a.dy_of_fork}, [&](long long at, Row row) { by_x(at, row[0], joined(row[1], row[2])); });
  } else {
    walk.pass<T, W, kBlocksHere>({a.x, a.dy}, [&](long long at, Row row) { by_x(at, row[0], row[1]); });
  }
}

// Σg and Σg·(x − mean), where g is the gradient before the ReLU. It is also that of the residual.
template <typename T, int W>
struct GradientSums {
  static constexpr int kPhases = 2;
  static constexpr int kResidentBlocks = kBackwardBlocks<W>;
  ThreadSums<W> sums;

  M2T_DEVICE void run(int phase, const Arguments& a, const Thread& thread) {
    if (phase == 0) add(a, thread);
    if (phase == 1) sums.write(a, thread);
  }

  M2T_DEVICE void add(const Arguments& a, const Thread& thread) {
    const Walk walk(a.grid, a.grid.n_slabs, thread);
    if (walk.is_idle(a.grid)) return;
    const Scaling<W> scaling(a.used, a.grid.channels, walk.channel);
    Values<W> sum{}, along{};
    pass_gradients<T>(a, walk, scaling, [&](long long at, const Values<W>& x, const Values<W>& g) {
      M2T_UNROLL for (int k = 0; k < W; ++k) {
        sum[k] += g[k];
        along[k] = fmaf(g[k], x[k] - scaling.mean[k], along[k]);
      }
      if (a.dresidual) store<T, W>(a.dresidual, at, g);
    });
    sums.put(thread, sum, along);
  }
};

// dx = g·scale − (x − mean)·slope − level. Slope and level are the paths through the batch's variance and mean. The blocks
// of slab 0 also write the gradients of weight and bias.
template <typename T, int W>
struct InputGradient {
  static constexpr int kPhases = 3;
  static constexpr int kResidentBlocks = kBackwardBlocks<W>;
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
    const Walk walk(a.grid, a.grid.n_output_slabs, thread);
    if (walk.is_idle(a.grid)) return;
    const Scaling<W> scaling(a.used, a.grid.channels, walk.channel);
    const Values<W> slope = values_at<W>(slopes + walk.in_tile);
    const Values<W> level = values_at<W>(levels + walk.in_tile);
    pass_gradients<T>(a, walk, scaling, [&](long long at, const Values<W>& x, Values<W> g) {
      M2T_UNROLL for (int k = 0; k < W; ++k) g[k] = fmaf(g[k], scaling.scale[k], -fmaf(x[k] - scaling.mean[k], slope[k], level[k]));
      store<T, W>(a.dx, at, g);
    });
  }
};

}  // namespace m2t::gpu

#endif
