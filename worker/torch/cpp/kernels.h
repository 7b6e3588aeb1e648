// Loops on the CPU over flat vectors and channels-last activations, compiled once for each instruction set.
//
// Each loop makes one pass over memory. libtorch's operations make three for a normalisation with an addition
// and a ReLU, and eight for an optimizer update.
//
// kernels.cpp must not include the standard library or ATen. Otherwise the linker could pick an inline
// function compiled for AVX-512 for the whole program.
#pragma once
#include <cstdint>

namespace m2t {

struct BFloat16 {
  uint16_t bits;
};

enum class Activation : uint8_t { kNone, kRelu, kHardSwish, kSilu };

template <typename A>
struct Affine {
  const A* scale;
  const A* shift;
};

// T is the type in memory, A the type of the arithmetic.
template <typename T, typename A>
struct ChannelsLast {
  // sum[c] += Σ(x − around[c]), squares[c] += Σ(x − around[c])².
  void (*moments)(const T* x, int64_t rows, int64_t channels, const A* around, double* sum, double* squares);
  // y = affine(x) + residual, then the activation. `residual` may be null, and y may be x.
  void (*normalise)(const T* x, const T* residual, T* y, int64_t rows, int64_t channels, Affine<A> affine, Activation activation);
  // g = dy times the activation's slope at affine(x). If y is not null, it is the result of a ReLU, and gives the slope.
  // sum[c] += Σg, along[c] += Σg·(x − mean[c]). Stores g only if y is not null, and for SiLU, whose slope is costly.
  void (*sums_back)(const T* dy, const T* y, const T* x, T* g, int64_t rows, int64_t channels, Affine<A> affine, const A* mean,
                    Activation activation, double* sum, double* along);
  // dx = g·scale − (x − mean)·slope − level, for each channel. g is that of `sums_back` for a null y. dx may be dy.
  void (*input_back)(const T* dy, const T* x, T* dx, int64_t rows, int64_t channels, Affine<A> affine, const A* mean, const A* slope,
                     const A* level, Activation activation);
};

// As `AdamUpdate` in src/flat.rs, which has the formulas.
struct AdamUpdate {
  double beta1, beta2, epsilon, rate, retained, clipping;
};

template <typename A>
struct Flat {
  // Returns the largest |x|, or NaN if x contains one.
  A (*largest)(const A* x, int64_t n);
  // total = round(x·scale), or total += round(x·scale) if `add`.
  void (*quantise)(const A* x, int64_t n, double scale, bool add, int64_t* total);
  void (*dequantise)(const int64_t* total, int64_t n, double scale, A* x);
  double (*square)(const A* x, int64_t n);
  // buffer = momentum·buffer + inner·(g + decay·p), p −= outer·buffer.
  void (*descend)(A* p, A* buffer, const A* g, int64_t n, A momentum, A inner, A decay, A outer);
  // The update of AdamW.
  void (*adapt)(A* p, A* mean, A* square, const A* g, int64_t n, const AdamUpdate& by);
  // teacher = momentum·teacher + rest·student.
  void (*follow)(A* teacher, const A* student, int64_t n, A momentum, A rest);
};

// One block of an exact sum in 32 or 16 bits; src/blocks.rs has the format. If `is_paired`, a word holds two values.
struct Block {
  // total += round(x·scale).
  void (*quantise)(const float* x, int64_t n, double scale, bool is_paired, int32_t* total);
  void (*dequantise)(const int32_t* total, int64_t n, double unit, bool is_paired, float* x);
};

struct Kernels {
  ChannelsLast<float, float> f32;
  ChannelsLast<double, double> f64;
  ChannelsLast<BFloat16, float> bf16;
  Flat<float> flat32;
  Flat<double> flat64;
  Block block;
};

const Kernels& kernels_plain();
#ifdef M2T_X86
const Kernels& kernels_avx2();
const Kernels& kernels_avx512();
#endif

}  // namespace m2t
