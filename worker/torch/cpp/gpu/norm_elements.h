// How kernels load, round and store the elements of activations, on a GPU and on the host.
#ifndef M2T_NORM_ELEMENTS_H
#define M2T_NORM_ELEMENTS_H

#ifdef __CUDACC_RTC__
#define M2T_DEVICE __device__ __forceinline__
#define M2T_UNROLL _Pragma("unroll")
#define M2T_NO_UNROLL _Pragma("unroll 1")
#else
#include <cmath>
#include <cstring>
#define M2T_DEVICE inline
#define M2T_UNROLL
#define M2T_NO_UNROLL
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

struct BFloat16 {
  unsigned short bits;
};

struct Float16 {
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

#ifdef __CUDACC_RTC__
M2T_DEVICE float widened(Float16 x) {
  float wide;
  asm("cvt.f32.f16 %0, %1;" : "=f"(wide) : "h"(x.bits));
  return wide;
}

// Rounds to the nearest, and ties to even. A value beyond the range becomes infinite, by which a step finds an overflow.
M2T_DEVICE void round_into(Float16& to, float x) { asm("cvt.rn.f16.f32 %0, %1;" : "=h"(to.bits) : "f"(x)); }
#else
inline float widened(Float16 x) {
  const unsigned sign = (x.bits & 0x8000u) << 16, shifted = (x.bits & 0x7fffu) << 13;
  // The factor moves the exponent from one bias to the other, also for subnormal numbers.
  const unsigned size = shifted >= 0x7c00u << 13 ? 0x7f800000u | shifted : bits_of(float_of(shifted) * 0x1p112f);
  return float_of(sign | size);
}

inline void round_into(Float16& to, float x) {
  const unsigned sign = bits_of(x) >> 16 & 0x8000u, size = bits_of(x) & 0x7fffffffu;
  if (x != x) {
    to.bits = 0x7fff;
  } else if (size >= bits_of(65520.0f)) {
    to.bits = sign | 0x7c00u;
  } else if (size < bits_of(0x1p-14f)) {
    to.bits = sign | static_cast<unsigned>(std::nearbyint(float_of(size) * 0x1p24f));
  } else {
    to.bits = sign | (size - (112u << 23) + 0xfffu + (size >> 13 & 1)) >> 13;
  }
}
#endif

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
M2T_DEVICE Packed<T, W> load(const void* activation, long long at) {
  return *reinterpret_cast<const Packed<T, W>*>(static_cast<const T*>(activation) + at);
}

template <typename T, int W>
M2T_DEVICE Values<W> widened(const Packed<T, W>& packed) {
  Values<W> values;
  M2T_UNROLL for (int k = 0; k < W; ++k) values[k] = widened(packed.of[k]);
  return values;
}

template <typename T, int W>
M2T_DEVICE void store(void* activation, long long at, const Values<W>& values) {
  Packed<T, W> packed;
  M2T_UNROLL for (int k = 0; k < W; ++k) round_into(packed.of[k], values[k]);
  T* const to = static_cast<T*>(activation) + at;
#ifdef __CUDACC_RTC__
  // In an unrolled loop, the compiler would split some assignments into four stores.
  if constexpr (sizeof packed == sizeof(uint4)) {
    uint4 words;
    memcpy(&words, &packed, sizeof words);
    return __stwb(reinterpret_cast<uint4*>(to), words);
  }
#endif
  *reinterpret_cast<Packed<T, W>*>(to) = packed;
}

template <int W>
M2T_DEVICE Values<W> values_at(const float* first) {
  Values<W> values;
  M2T_UNROLL for (int k = 0; k < W; ++k) values[k] = first[k];
  return values;
}

M2T_DEVICE float sigmoid(float x) {
#ifdef __CUDACC_RTC__
  // The exact division calls a function, for which the kernels have no registers left.
  return __fdividef(1, 1 + __expf(-x));
#else
  return 1 / (1 + __builtin_expf(-x));
#endif
}

}  // namespace m2t::gpu

#endif
