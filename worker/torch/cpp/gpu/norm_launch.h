// What the host and the kernels of norm_kernels.cu agree on: the grid and the arguments.
//
// NVRTC compiles this file too, and has no standard library.
#pragma once

namespace m2t::gpu {

// Threads of a block.
constexpr int kThreads = 512;
// Loads that a thread of each block on a multiprocessor has in flight, added over these blocks: 64 KiB with wide kernels.
// CUB's transform aims for 16 KiB a multiprocessor on an A100, 32 on an H100 and 64 on a B200 (tuning_transform.cuh).
constexpr int kLoadsInFlight = 8;
// Bytes that a thread of a wide kernel moves at once. A narrow kernel moves one element.
constexpr int kWideBytes = 16;
// Most channels of a block.
constexpr int kMaxTile = 64;
// Each block adds up the sums of all slabs again, so more slabs would cost more than they gain.
constexpr int kMaxSlabs = 128;
// About two for each of the 132 multiprocessors of an H100.
constexpr int kBlocks = 256;
// A thread should get this many rows before a further slab is made.
constexpr int kRowsAThread = 4;

// An activation, [rows, channels] in memory, and the grid of blocks that covers it: n_tiles × n_slabs.
//
// A tile is a range of channels. A block's threads form rows of `lanes` threads, each of which has `width` channels of
// the tile. The slabs take turns with the activation's rows. The kernels that write the results are not bound by kMaxSlabs:
// they cut the rows into n_output_slabs.
struct Grid {
  long long rows;
  int channels, width, lanes, n_tiles, n_slabs, n_output_slabs;
};

// The middle index of `Arguments::sums`.
enum Sum { kFirst, kSecond };
// The rows of `Arguments::used`.
enum Used { kMean, kInverse, kScale, kBias, kUsedRows };

// The arguments of all kernels. Those that a launch does not need are null.
struct Arguments {
  Grid grid;

  // Activations. `y` may be `x`.
  const void* x;
  const void* residual;
  void* y;
  // The gradients of y, of x and of the residual. That of y is dy + dy_of_fork.
  const void* dy;
  const void* dy_of_fork;
  void* dx;
  void* dresidual;

  // Vectors of [channels].
  const float* weight;
  const float* bias;
  // A layer normalises by base + share·batch.
  const float* base_mean;
  const float* base_variance;
  float* batch_mean;
  float* batch_variance;
  float* running_mean;
  float* running_variance;
  float* dweight;
  float* dbias;
  // [channels]: the values from which the moments' sums measure.
  float* centre;
  // [n_slabs, 2, channels]: what a kernel of sums leaves for the next kernel.
  float* sums;
  // [kUsedRows, channels]: what the forward pass leaves for the backward pass.
  float* used;

  float mean_share, variance_share, momentum, epsilon;
  // What follows the norm, and whether the gradient flows through the batch's moments.
  enum Then : int { kNothing, kRelu, kSilu } then;
  int is_by_batch;
};

// The kernels, in the order in which the host has them. Each has a narrow and a wide variant.
enum Kernel { kMoments, kNormalise, kGradientSums, kInputGradient };

#ifndef __CUDACC_RTC__
// The grid depends on the shape alone, so that every GPU adds in the same order.
inline Grid grid_of(long long rows, int channels, int width) {
  const auto divided_up = [](long long n, long long by) { return (n + by - 1) / by; };
  int lanes = 1;
  while (lanes * width < channels && lanes * width < kMaxTile) lanes *= 2;
  const long long n_tiles = divided_up(channels, lanes * width);
  long long n_slabs = divided_up(rows, kRowsAThread * (kThreads / lanes));
  if (n_slabs > divided_up(kBlocks, n_tiles)) n_slabs = divided_up(kBlocks, n_tiles);
  const int n_output_slabs = static_cast<int>(n_slabs);
  if (n_slabs > kMaxSlabs) n_slabs = kMaxSlabs;
  return {rows, channels, width, lanes, static_cast<int>(n_tiles), static_cast<int>(n_slabs), n_output_slabs};
}

inline int n_slabs_of(Kernel kernel, const Grid& grid) {
  return kernel == kNormalise || kernel == kInputGradient ? grid.n_output_slabs : grid.n_slabs;
}
#endif

}  // namespace m2t::gpu
