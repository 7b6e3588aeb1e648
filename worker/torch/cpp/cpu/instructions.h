// What the instruction set for which this file is compiled offers.
//
// Machines compare their results bit by bit, and each may have another compiler. So the kernels are compiled with
// -ffp-contract=off, and only `multiply_add` fuses. Stored runs rely on which products are fused. The choice is the one that
// GCC 12 made on x86, irregular as it is, and tests/kernels/cpu_bits.cpp pins it.
#pragma once

#define M2T_INLINE inline __attribute__((always_inline))

namespace m2t {
namespace {

#if defined(__AVX512F__)
constexpr int kVectorBytes = 64;
#elif defined(__AVX2__)
constexpr int kVectorBytes = 32;
#else
constexpr int kVectorBytes = 16;
#endif

#if defined(__AVX512F__) || defined(__aarch64__)
constexpr int kRegisters = 32;
#else
constexpr int kRegisters = 16;
#endif

#if (defined(__AVX2__) && defined(__FMA__)) || defined(__aarch64__)
constexpr bool kCanFuse = true;
#else
constexpr bool kCanFuse = false;
#endif

// Returns a·b + c, which is rounded only once if kCanFuse.
M2T_INLINE float multiply_add(float a, float b, float c) { return kCanFuse ? __builtin_fmaf(a, b, c) : a * b + c; }
M2T_INLINE double multiply_add(double a, double b, double c) { return kCanFuse ? __builtin_fma(a, b, c) : a * b + c; }

}  // namespace
}  // namespace m2t
