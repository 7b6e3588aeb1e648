// The kernels of the forward pass.
#ifndef M2T_NORM_FORWARD_H
#define M2T_NORM_FORWARD_H

#include "norm_sums.h"

namespace m2t::gpu {

// The normalisation of a thread's channels.
template <int W>
struct Scaling {
  Values<W> mean, scale, bias;

  // `used` has the rows of `Used`, each of `n_columns`.
  M2T_DEVICE Scaling(const float* used, long long n_columns, int column)
      : mean(values_at<W>(used + kMean * n_columns + column)),
        scale(values_at<W>(used + kScale * n_columns + column)),
        bias(values_at<W>(used + kBias * n_columns + column)) {}

  // The backward pass calls this again to find where the ReLU was active, so its rounding is not left to the compiler.
  M2T_DEVICE float of(const Values<W>& x, int k) const { return fmaf(x[k] - mean[k], scale[k], bias[k]); }
};

// Σ(x − centre) and Σ(x − centre)². Plain sums of squares would cancel.
template <typename T, int W>
struct Moments {
  static constexpr int kPhases = 2;
  static constexpr int kResidentBlocks = 2;
  ThreadSums<W> sums;

  M2T_DEVICE void run(int phase, const Arguments& a, const Thread& thread) {
    if (phase == 0) add(a, thread);
    if (phase == 1) sums.write(a, thread);
  }

  M2T_DEVICE void add(const Arguments& a, const Thread& thread) {
    const Walk walk(a.grid, a.grid.n_slabs, thread);
    if (walk.is_idle(a.grid)) return;
    const Values<W> centre = centre_of(a, walk.channel);
    Values<W> sum{}, squares{};
    walk.pass<T, W, kResidentBlocks>({a.x}, [&](long long, const Values<W>* x) {
      M2T_UNROLL for (int k = 0; k < W; ++k) {
        const float difference = (*x)[k] - centre[k];
        sum[k] += difference;
        squares[k] = fmaf(difference, difference, squares[k]);
      }
    });
    sums.put(thread, sum, squares);
    if (walk.begin == walk.channel) {
      M2T_UNROLL for (int k = 0; k < W; ++k) a.centre[walk.channel + k] = centre[k];
    }
  }

  // Returns the median of three rows, which one outlier cannot draw away from the mean.
  static M2T_DEVICE Values<W> centre_of(const Arguments& a, int channel) {
    const Values<W> p = widened(load<T, W>(a.x, a.grid.rows * 2 / 11 * a.grid.channels + channel));
    const Values<W> q = widened(load<T, W>(a.x, a.grid.rows * 6 / 13 * a.grid.channels + channel));
    const Values<W> r = widened(load<T, W>(a.x, a.grid.rows * 14 / 17 * a.grid.channels + channel));
    Values<W> median;
    M2T_UNROLL for (int k = 0; k < W; ++k) median[k] = fmaxf(fminf(p[k], q[k]), fminf(fmaxf(p[k], q[k]), r[k]));
    return median;
  }
};

// y = ReLU((x − mean)/√(variance + ε)·weight + bias + residual). The blocks of slab 0 also write the statistics.
template <typename T, int W>
struct Normalise {
  static constexpr int kPhases = 3;
  static constexpr int kResidentBlocks = 2;
  SlabSums sums;
  float used[kUsedRows * kMaxTile];

  M2T_DEVICE void run(int phase, const Arguments& a, const Thread& thread) {
    if (phase == 0) sums.read(a, thread);
    if (phase == 1) find_scaling(a, thread);
    if (phase == 2) apply(a, thread);
  }

  M2T_DEVICE void find_scaling(const Arguments& a, const Thread& thread) {
    const Cell cell(a.grid, thread);
    if (cell.row > 0 || cell.is_idle(a.grid)) return;
    const int c = cell.channel;
    double mean = a.base_mean ? a.base_mean[c] : 0;
    double variance = a.base_variance ? a.base_variance[c] : 0;
    if (a.sums) {
      const double n = a.grid.rows;
      const double offset = sums.total(a.grid, cell, kFirst) / n;
      const double spread = sums.total(a.grid, cell, kSecond) / n - offset * offset;
      const double batch_mean = a.centre[c] + offset;
      // This comparison keeps NaN.
      const double batch_variance = spread < 0 ? 0 : spread;
      mean += a.mean_share * batch_mean;
      variance += a.variance_share * batch_variance;
      if (thread.slab == 0) write_statistics(a, c, batch_mean, batch_variance);
    }
    const float inverse = 1 / sqrtf(static_cast<float>(variance) + a.epsilon);
    used[kMean * kMaxTile + cell.column] = mean;
    used[kInverse * kMaxTile + cell.column] = inverse;
    used[kScale * kMaxTile + cell.column] = a.weight[c] * inverse;
    used[kBias * kMaxTile + cell.column] = a.bias[c];
    if (a.used && thread.slab == 0) {
      for (long long row = 0; row < kUsedRows; ++row) a.used[row * a.grid.channels + c] = used[row * kMaxTile + cell.column];
    }
  }

  static M2T_DEVICE void write_statistics(const Arguments& a, int c, double mean, double variance) {
    if (a.batch_mean) {
      a.batch_mean[c] = mean;
      a.batch_variance[c] = variance;
    }
    if (a.running_mean) {
      const double unbiased = variance * a.grid.rows / (a.grid.rows - 1);
      a.running_mean[c] += a.momentum * (mean - a.running_mean[c]);
      a.running_variance[c] += a.momentum * (unbiased - a.running_variance[c]);
    }
  }

  M2T_DEVICE void apply(const Arguments& a, const Thread& thread) const {
    const Walk walk(a.grid, a.grid.n_output_slabs, thread);
    if (walk.is_idle(a.grid)) return;
    const Scaling<W> scaling(used, kMaxTile, walk.in_tile);
    const auto write = [&](long long at, const Values<W>& x, Values<W> y) {
      M2T_UNROLL for (int k = 0; k < W; ++k) {
        y[k] += scaling.of(x, k);
        if (a.then == Arguments::kRelu && y[k] < 0) y[k] = 0;
        if (a.then == Arguments::kSilu) y[k] *= sigmoid(y[k]);
      }
      store<T, W>(a.y, at, y);
    };
    if (a.residual) {
      walk.pass<T, W, kResidentBlocks>({a.x, a.residual}, [&](long long at, const Values<W>* row) { write(at, row[0], row[1]); });
    } else {
      walk.pass<T, W, kResidentBlocks>({a.x}, [&](long long at, const Values<W>* row) { write(at, row[0], Values<W>{}); });
    }
  }
};

}  // namespace m2t::gpu

#endif
