// Convolutions and other products on the CPU, compiled once for each instruction set. As in kernels.h, neither ATen nor the standard library
// may be included.
//
// Activations are [images, height, width, channels] in memory, and weights [to, kernel, kernel, from]. The padding is half
// the kernel. No bit depends on the number of threads, and no bit of an image's output on the other images.
#pragma once
#include <cstdint>

namespace m2t {

struct ConvShape {
  // Of the input.
  int64_t images, height, width;
  // Channels. A depthwise convolution has as many of both, and its weight is [to, kernel, kernel, 1].
  int64_t from, to;
  int64_t kernel, stride;
};

// Threads and memory for one call. All memory is aligned to 64 bytes.
struct Team {
  using Body = void (*)(const void* context, int64_t item, void* scratch);
  // Calls `body` for each item, in any order and on any thread, with `n_bytes` that no other call uses meanwhile.
  virtual void each(int64_t n_items, int64_t n_bytes, Body body, const void* context) = 0;
  // Returns memory that lives as long as the team.
  virtual void* allocate(int64_t n_bytes) = 0;

 protected:
  ~Team() = default;
};

template <typename T>
struct Convolution {
  void (*forward)(Team& team, const ConvShape& shape, const T* x, const T* weight, T* y);
  void (*input_gradient)(Team& team, const ConvShape& shape, const T* dy, const T* weight, T* dx);
  void (*weight_gradient)(Team& team, const ConvShape& shape, const T* x, const T* dy, T* dweight);
};

template <typename T>
struct Convolutions {
  // Any odd kernel and any stride.
  Convolution<T> direct;
  // A kernel of 3 and a stride of 1.
  Convolution<T> winograd;
  // A kernel of 3 or 5, and a stride of 1 or 2.
  Convolution<T> depthwise;
};

struct LinearOperands {
  // The bias may be null.
  const float *x, *weight, *bias;
  // Whether the layer takes gelu(x).
  bool has_gelu;
};

struct AttentionShape {
  int64_t images, heads, queries, keys, width;
  // Must be positive.
  float scale;
};

// [images, heads, tokens, width], with adjacent channels.
struct Heads {
  float* at;
  int64_t image_stride, head_stride, token_stride;
};

struct AttentionOperands {
  Heads query, key, value;
};

struct TokenKernels {
  // Each token is an image of one pixel, and the direct convolution gives the gradients.
  void (*linear)(Team& team, const ConvShape& shape, const LinearOperands& of, float* y);
  // y = gelu(x), and the gradient of y becomes that of x.
  void (*gelu_backward)(const float* x, int64_t n, float* y, float* gradient);
  void (*attend)(Team& team, const AttentionShape& shape, const AttentionOperands& of, Heads y);
  void (*attend_backward)(Team& team, const AttentionShape& shape, const AttentionOperands& of, Heads dy, const AttentionOperands& gradients);
};

struct ConvKernels {
  Convolutions<float> f32;
  Convolutions<double> f64;
  TokenKernels tokens;
};

const ConvKernels& convolutions_plain();
#ifdef M2T_X86
const ConvKernels& convolutions_avx2();
const ConvKernels& convolutions_avx512();
#endif

}  // namespace m2t
