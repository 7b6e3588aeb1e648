// The exponential function and GELU on vectors of float. They use no library, so their bits are the same on every machine.
#pragma once
#include "vectors.h"

namespace m2t {
namespace {

using Floats = Vector<float>;

// Begins with the factor of the highest power.
template <int N>
M2T_INLINE Floats polynomial(Floats x, const float (&factors)[N]) {
  Floats value = broadcast(factors[0]);
  M2T_UNROLL for (int i = 1; i < N; ++i) value = multiply_add(value, x, broadcast(factors[i]));
  return value;
}

// For x <= 0. Returns 0 below e^-40, so that later products have no slow denormal numbers.
M2T_INLINE Floats exponential(Floats x) {
  typedef uint32_t Bits __attribute__((vector_size(kVectorBytes)));

  // x = n·ln 2 + rest. Adding 1.5·2²³ rounds to a whole number, which is then in the lowest bits.
  const Floats shifted = multiply_add(x, broadcast(1.44269504f), broadcast(12582912.f));
  const Floats n = shifted - 12582912.f;
  const Floats rest = multiply_add(n, broadcast(2.12194440e-4f), multiply_add(n, broadcast(-0.693359375f), x));

  const Floats power = (Floats)(((Bits)shifted + 127) << 23);
  const Floats value = power * polynomial(rest, {1.f / 720, 1.f / 120, 1.f / 24, 1.f / 6, 0.5f, 1.f, 1.f});
  return (Floats)((Bits)value & ~(Bits)(x < -40.f));
}

struct Gelu {
  Floats value, slope;
};

// The error function is that of Abramowitz and Stegun, 7.1.26, whose error is below 1.5e-7.
M2T_INLINE Gelu gelu(Floats x) {
  const Floats bell = exponential(-0.5f * x * x);
  const Floats t = 1.f / multiply_add(x < 0.f ? -x : x, broadcast(0.3275911f * 0.70710678f), broadcast(1.f));
  const Floats tail = 0.5f * t * bell * polynomial(t, {1.061405429f, -1.453152027f, 1.421413741f, -0.284496736f, 0.254829592f});

  const Floats below = x < 0.f ? tail : 1.f - tail;
  return {x * below, multiply_add(0.39894228f * x, bell, below)};
}

}  // namespace
}  // namespace m2t
