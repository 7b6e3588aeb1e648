// The passes of an exact sum in blocks on a GPU. src/blocks.rs has the format.
//
// A block of threads handles a block of values, and each thread two neighbours. As in norm_kernels.cu, a kernel is a list of
// phases with a barrier between them, so that the tests can run it on the host.
#include "norm_elements.h"

namespace m2t::gpu {

constexpr int kPairs = 512;
constexpr int kLanes = 32;
constexpr unsigned kInfinity = 0x7f800000;

// As `Arguments` in src/blocks/fused.rs. Those that a kernel does not need are null.
struct SumArguments {
  // [blocks + 1]
  const long long* bounds;
  const float* part;
  // [blocks]
  float* largest;
  int* total;
  float* mean;
  double limit, factor;
  // Whether a word holds two values, and whether an earlier part has left its result.
  int is_paired, accumulates;
};

M2T_DEVICE unsigned larger(unsigned one, unsigned other) { return one > other ? one : other; }

// Compares the bits of |x|, which have the order of the numbers, with NaN as the largest.
struct Measure {
  static constexpr int kPhases = 3;
  unsigned sizes[kPairs];

  M2T_DEVICE void run(int phase, const SumArguments& a, int block, int thread) {
    if (phase == 0) {
      const long long at = a.bounds[block] + 2 * thread;
      sizes[thread] = at < a.bounds[block + 1] ? larger(bits_of(a.part[at]) & 0x7fffffff, bits_of(a.part[at + 1]) & 0x7fffffff) : 0;
    } else if (phase == 1 && thread < kLanes) {
      unsigned most = 0;
      for (int i = thread; i < kPairs; i += kLanes) most = larger(most, sizes[i]);
      sizes[thread] = most;
    } else if (phase == 2 && thread == 0) {
      unsigned most = a.accumulates ? bits_of(a.largest[block]) : 0;
      for (int i = 0; i < kLanes; ++i) most = larger(most, sizes[i]);
      a.largest[block] = float_of(most < kInfinity ? most : kInfinity);
    }
  }
};

struct Quantise {
  static constexpr int kPhases = 2;
  // One thread divides, because most GPUs are slow in float64.
  double scale;

  M2T_DEVICE int rounded(float x) const { return scale > 0 ? static_cast<int>(rint(x * scale)) : 0; }

  M2T_DEVICE static void store(const SumArguments& a, long long at, int word) { a.total[at] = a.accumulates ? a.total[at] + word : word; }

  M2T_DEVICE void run(int phase, const SumArguments& a, int block, int thread) {
    const long long at = a.bounds[block] + 2 * thread;
    if (phase == 0 && thread == 0) {
      scale = a.largest[block] > 0 ? a.limit / a.largest[block] : 0;
    } else if (phase == 1 && at < a.bounds[block + 1]) {
      const int low = rounded(a.part[at]), high = rounded(a.part[at + 1]);
      if (a.is_paired) return store(a, at / 2, low + 65536 * high);
      store(a, at, low);
      store(a, at + 1, high);
    }
  }
};

struct Dequantise {
  static constexpr int kPhases = 1;

  M2T_DEVICE void run(int, const SumArguments& a, int block, int thread) {
    const long long at = a.bounds[block] + 2 * thread;
    if (at >= a.bounds[block + 1]) return;

    const int low = a.is_paired ? static_cast<short>(a.total[at / 2]) : a.total[at];
    const int high = a.is_paired ? (a.total[at / 2] - low) >> 16 : a.total[at + 1];
    const double unit = a.largest[block] * a.factor;
    a.mean[at] = static_cast<float>(low * unit);
    a.mean[at + 1] = static_cast<float>(high * unit);
  }
};

}  // namespace m2t::gpu

#define M2T_SUM_KERNELS(each)                 \
  each(sum_measure, m2t::gpu::Measure)        \
  each(sum_quantise, m2t::gpu::Quantise)      \
  each(sum_dequantise, m2t::gpu::Dequantise)

#ifdef __CUDACC_RTC__
// The object of a kernel is its block's shared memory.
#define M2T_ENTRY(name, Kernel)                                                                           \
  extern "C" __global__ void __launch_bounds__(m2t::gpu::kPairs) name(const m2t::gpu::SumArguments arguments) { \
    __shared__ Kernel kernel;                                                                             \
    for (int phase = 0; phase < Kernel::kPhases; ++phase) {                                               \
      if (phase > 0) __syncthreads();                                                                     \
      kernel.run(phase, arguments, static_cast<int>(blockIdx.x), static_cast<int>(threadIdx.x));          \
    }                                                                                                     \
  }
M2T_SUM_KERNELS(M2T_ENTRY)
#endif
