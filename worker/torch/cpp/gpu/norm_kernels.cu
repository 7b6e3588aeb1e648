// Batch normalisation with its addition and ReLU, on channels-last activations of a GPU.
//
//   forward    Moments ─► Normalise         by fixed statistics: Normalise alone
//   backward   GradientSums ─► InputGradient
//
// The first kernel of a pass leaves two sums per channel and slab. Each block of the second adds them up for its own
// channels, in a fixed order. So there are no atomics, and the bits repeat.
//
// NVRTC compiles this file for a GPU, and a C++ compiler for the tests. A kernel is a list of phases with a barrier
// between them, and its threads keep nothing from one phase to the next. The tests can therefore run a phase as a loop
// over the threads, in any order.
#include "norm_launch.h"

#ifdef __CUDACC_RTC__
#define M2T_DEVICE __device__ __forceinline__
#define M2T_UNROLL _Pragma("unroll")
// Lets the loads of several rows be on their way at once.
#define M2T_OVERLAP _Pragma("unroll 2")
#else
#include <cmath>
#include <cstring>
#define M2T_DEVICE inline
#define M2T_UNROLL
#define M2T_OVERLAP
#endif

namespace m2t::gpu {

#ifdef __CUDACC_RTC__
M2T_DEVICE float float_of(unsigned bits) { return __uint_as_float(bits); }
M2T_DEVICE unsigned bits_of(float x) { return __float_as_uint(x); }
#else
inline float float_of(unsigned bits) {
  float x;
  memcpy(&x, &bits, sizeof x);
  return x;
}

inline unsigned bits_of(float x) {
  unsigned bits;
  memcpy(&bits, &x, sizeof bits);
  return bits;
}
#endif

// ---- Elements ----

struct BFloat16 {
  unsigned short bits;
};

M2T_DEVICE float widened(float x) { return x; }
M2T_DEVICE float widened(BFloat16 x) { return float_of(static_cast<unsigned>(x.bits) << 16); }

M2T_DEVICE void round_into(float& to, float x) { to = x; }

// Rounds to the nearest, and ties to even.
M2T_DEVICE void round_into(BFloat16& to, float x) {
  const unsigned bits = bits_of(x);
  to.bits = x != x ? 0x7fc0 : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}

template <typename T>
M2T_DEVICE float rounded(float x) {
  T element;
  round_into(element, x);
  return widened(element);
}

// A number for each of a thread's W channels.
template <int W>
struct Values {
  float of[W];
  M2T_DEVICE float& operator[](int k) { return of[k]; }
  M2T_DEVICE float operator[](int k) const { return of[k]; }
};

// The alignment makes the compiler move all elements with one instruction.
template <typename T, int W>
struct alignas(sizeof(T) * W) Packed {
  T of[W];
};

template <typename T, int W>
M2T_DEVICE Values<W> load(const void* activation, long long at) {
  const Packed<T, W> packed = *reinterpret_cast<const Packed<T, W>*>(static_cast<const T*>(activation) + at);
  Values<W> values;
  M2T_UNROLL for (int k = 0; k < W; ++k) values[k] = widened(packed.of[k]);
  return values;
}

template <typename T, int W>
M2T_DEVICE void store(void* activation, long long at, const Values<W>& values) {
  Packed<T, W> packed;
  M2T_UNROLL for (int k = 0; k < W; ++k) round_into(packed.of[k], values[k]);
  *reinterpret_cast<Packed<T, W>*>(static_cast<T*>(activation) + at) = packed;
}

template <int W>
M2T_DEVICE Values<W> values_at(const float* first) {
  Values<W> values;
  M2T_UNROLL for (int k = 0; k < W; ++k) values[k] = first[k];
  return values;
}

// ---- Threads ----

struct Thread {
  int tile, slab, index;
};

// The elements of a thread that passes over an activation: W channels of every so many rows.
struct Walk {
  // The first channel, within the tile and within the activation.
  int in_tile, channel;
  long long begin, end, stride;

  M2T_DEVICE Walk(const Grid& grid, const Thread& thread) {
    const int n_rows = kThreads / grid.lanes;
    in_tile = thread.index % grid.lanes * grid.width;
    channel = thread.tile * grid.lanes * grid.width + in_tile;
    begin = (static_cast<long long>(thread.slab) * n_rows + thread.index / grid.lanes) * grid.channels + channel;
    end = grid.rows * grid.channels;
    stride = static_cast<long long>(grid.n_slabs) * n_rows * grid.channels;
  }

  // The last tile may have more lanes than channels.
  M2T_DEVICE bool is_idle(const Grid& grid) const { return channel >= grid.channels; }
};

// The place of a thread that adds up sums. The block is a table with a column for each channel of its tile.
struct Cell {
  int n_columns, column, row, channel;

  M2T_DEVICE Cell(const Grid& grid, const Thread& thread) {
    n_columns = grid.lanes * grid.width;
    column = thread.index % n_columns;
    row = thread.index / n_columns;
    channel = thread.tile * n_columns + column;
  }

  M2T_DEVICE bool is_idle(const Grid& grid) const { return channel >= grid.channels; }

  M2T_DEVICE float column_sum(const float* table, int n_rows) const {
    float sum = 0;
    for (int r = 0; r < n_rows; ++r) sum += table[r * n_columns + column];
    return sum;
  }
};

M2T_DEVICE long long index_of_sum(const Grid& grid, int slab, int sum, int channel) {
  return (2LL * slab + sum) * grid.channels + channel;
}

// ---- Sums ----

// The shared memory of a kernel that makes sums.
template <int W>
struct ThreadSums {
  float table[2][kThreads * W];

  M2T_DEVICE void put(const Thread& thread, const Values<W>& first, const Values<W>& second) {
    M2T_UNROLL for (int k = 0; k < W; ++k) {
      table[kFirst][thread.index * W + k] = first[k];
      table[kSecond][thread.index * W + k] = second[k];
    }
  }

  // A phase: writes the sums of the block's slab.
  M2T_DEVICE void write(const Arguments& a, const Thread& thread) const {
    const Cell cell(a.grid, thread);
    if (cell.row > kSecond || cell.is_idle(a.grid)) return;
    a.sums[index_of_sum(a.grid, thread.slab, cell.row, cell.channel)] = cell.column_sum(table[cell.row], kThreads / a.grid.lanes);
  }
};

// The part of shared memory in which a block adds up the sums of all slabs.
struct SlabSums {
  float table[2][kThreads];

  // A phase: each row of threads adds some of the slabs.
  M2T_DEVICE void read(const Arguments& a, const Thread& thread) {
    const Cell cell(a.grid, thread);
    if (!a.sums || cell.is_idle(a.grid)) return;
    float first = 0, second = 0;
    for (int slab = cell.row; slab < a.grid.n_slabs; slab += kThreads / cell.n_columns) {
      first += a.sums[index_of_sum(a.grid, slab, kFirst, cell.channel)];
      second += a.sums[index_of_sum(a.grid, slab, kSecond, cell.channel)];
    }
    table[kFirst][thread.index] = first;
    table[kSecond][thread.index] = second;
  }

  M2T_DEVICE float total(const Grid& grid, const Cell& cell, Sum sum) const {
    const int n_rows = kThreads / cell.n_columns;
    return cell.column_sum(table[sum], grid.n_slabs < n_rows ? grid.n_slabs : n_rows);
  }
};

// ---- Forward ----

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
  ThreadSums<W> sums;

  M2T_DEVICE void run(int phase, const Arguments& a, const Thread& thread) {
    if (phase == 0) add(a, thread);
    if (phase == 1) sums.write(a, thread);
  }

  M2T_DEVICE void add(const Arguments& a, const Thread& thread) {
    const Walk walk(a.grid, thread);
    if (walk.is_idle(a.grid)) return;
    const Values<W> centre = centre_of(a, walk.channel);
    Values<W> sum{}, squares{};
    M2T_OVERLAP for (long long at = walk.begin; at < walk.end; at += walk.stride) {
      const Values<W> x = load<T, W>(a.x, at);
      M2T_UNROLL for (int k = 0; k < W; ++k) {
        const float difference = x[k] - centre[k];
        sum[k] += difference;
        squares[k] = fmaf(difference, difference, squares[k]);
      }
    }
    sums.put(thread, sum, squares);
    if (walk.begin == walk.channel) {
      M2T_UNROLL for (int k = 0; k < W; ++k) a.centre[walk.channel + k] = centre[k];
    }
  }

  // Returns the median of three rows, which one outlier cannot draw away from the mean.
  static M2T_DEVICE Values<W> centre_of(const Arguments& a, int channel) {
    const Values<W> p = load<T, W>(a.x, a.grid.rows * 2 / 11 * a.grid.channels + channel);
    const Values<W> q = load<T, W>(a.x, a.grid.rows * 6 / 13 * a.grid.channels + channel);
    const Values<W> r = load<T, W>(a.x, a.grid.rows * 14 / 17 * a.grid.channels + channel);
    Values<W> median;
    M2T_UNROLL for (int k = 0; k < W; ++k) median[k] = fmaxf(fminf(p[k], q[k]), fminf(fmaxf(p[k], q[k]), r[k]));
    return median;
  }
};

// y = ReLU((x − mean)/√(variance + ε)·weight + bias + residual). The blocks of slab 0 also write the statistics.
template <typename T, int W>
struct Normalise {
  static constexpr int kPhases = 3;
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
    const Walk walk(a.grid, thread);
    if (walk.is_idle(a.grid)) return;
    const Scaling<W> scaling(used, kMaxTile, walk.in_tile);
    for (long long at = walk.begin; at < walk.end; at += walk.stride) {
      const Values<W> x = load<T, W>(a.x, at);
      Values<W> y = a.residual ? load<T, W>(a.residual, at) : Values<W>{};
      M2T_UNROLL for (int k = 0; k < W; ++k) {
        y[k] += scaling.of(x, k);
        if (a.is_rectified && y[k] < 0) y[k] = 0;
      }
      store<T, W>(a.y, at, y);
    }
  }
};

// ---- Backward ----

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

// ---- Entry points ----

// Calls `each(name, kernel)` for all kernels on elements of the type T. Their names are like moments_wide.
#define M2T_VARIANTS(each, T, name, Kernel)   \
  each(name##_narrow, m2t::gpu::Kernel<T, 1>) \
  each(name##_wide, m2t::gpu::Kernel<T, m2t::gpu::kWideBytes / sizeof(T)>)
#define M2T_NORM_KERNELS(each, T)                    \
  M2T_VARIANTS(each, T, moments, Moments)            \
  M2T_VARIANTS(each, T, normalise, Normalise)        \
  M2T_VARIANTS(each, T, gradient_sums, GradientSums) \
  M2T_VARIANTS(each, T, input_gradient, InputGradient)

#ifdef __CUDACC_RTC__
// The object of a kernel is its block's shared memory.
template <typename Kernel>
M2T_DEVICE void run_block(const m2t::gpu::Arguments& arguments) {
  __shared__ Kernel kernel;
  const m2t::gpu::Thread thread{static_cast<int>(blockIdx.x), static_cast<int>(blockIdx.y), static_cast<int>(threadIdx.x)};
  M2T_UNROLL for (int phase = 0; phase < Kernel::kPhases; ++phase) {
    if (phase > 0) __syncthreads();
    kernel.run(phase, arguments, thread);
  }
}

#define M2T_ENTRY(name, ...)                                                                                   \
  extern "C" __global__ void __launch_bounds__(m2t::gpu::kThreads) name(const m2t::gpu::Arguments arguments) { \
    run_block<__VA_ARGS__>(arguments);                                                                         \
  }
// The compiler's command line defines M2T_ELEMENT.
M2T_NORM_KERNELS(M2T_ENTRY, M2T_ELEMENT)
#endif
