// The loops of kernels.h. M2T_KERNELS is the name of the table that this compilation defines.
#include "kernels.h"

#include "cpu/instructions.h"

// No round of the next loop reads what another writes. Clang lacks the pragma, and checks that at run time.
#ifdef __clang__
#define M2T_INDEPENDENT
#else
#define M2T_INDEPENDENT _Pragma("GCC ivdep")
#endif

namespace m2t {
namespace {

// Channels summed at a time, so that their sums stay in the L1 cache.
constexpr int64_t kWidth = 512;
// Rows summed in the type of the arithmetic before they are added to a double.
constexpr int64_t kRows = 128;

inline float widen(float x) { return x; }
inline double widen(double x) { return x; }
inline float widen(BFloat16 x) {
  const uint32_t bits = static_cast<uint32_t>(x.bits) << 16;
  float value;
  __builtin_memcpy(&value, &bits, sizeof value);
  return value;
}

inline void narrow(float value, float* to) { *to = value; }
inline void narrow(double value, double* to) { *to = value; }
// Rounds to nearest, ties to even. A NaN stays a NaN.
inline void narrow(float value, BFloat16* to) {
  uint32_t bits;
  __builtin_memcpy(&bits, &value, sizeof bits);
  const uint32_t rounded = (bits + 0x7fffu + ((bits >> 16) & 1u)) >> 16;
  const bool is_nan = (bits & 0x7fffffffu) > 0x7f800000u;
  to->bits = static_cast<uint16_t>(is_nan ? 0x7fc0u : rounded);
}

// The first sum is that of `value`, and the second that of value·factor.
template <typename A>
struct Terms {
  A value;
  A factor;
};

// Adds the terms of four rows to the sums of channel `c`. In the tail, one product is fused instead of two.
template <bool kTail, typename A, typename Body>
M2T_INLINE void add_four_rows(int64_t r, int64_t channels, int64_t c, const Body& terms, A& first, A& second) {
  const Terms<A> t0 = terms(r * channels, c), t1 = terms((r + 1) * channels, c);
  const Terms<A> t2 = terms((r + 2) * channels, c), t3 = terms((r + 3) * channels, c);

  first += (t0.value + t1.value) + (t2.value + t3.value);
  if (kTail) second += (t0.value * t0.factor + t1.value * t1.factor) + multiply_add(t3.value, t3.factor, t2.value * t2.factor);
  else second += multiply_add(t0.value, t0.factor, t1.value * t1.factor) + multiply_add(t2.value, t2.factor, t3.value * t3.factor);
}

// Sums terms(row offset, channel) over the rows, for each channel. Channels that do not fill a group of kGroup are the tail,
// which differs only in its rounding (see cpu/instructions.h).
template <typename A, int64_t kGroup = 1, typename Body>
inline void sum_channels(int64_t rows, int64_t channels, double* first, double* second, Body terms) {
  for (int64_t c = 0; c < channels; c += kWidth) {
    const int64_t width = channels - c < kWidth ? channels - c : kWidth;
    const int64_t n_tail = kCanFuse ? width % kGroup : 0, n_grouped = width - n_tail;

    for (int64_t row = 0; row < rows; row += kRows) {
      const int64_t end = rows - row < kRows ? rows : row + kRows;
      A firsts[kWidth] = {}, seconds[kWidth] = {};
      int64_t r = row;

      for (; r + 4 <= end; r += 4) {
        M2T_INDEPENDENT
        for (int64_t i = 0; i < n_grouped; ++i) add_four_rows<false>(r, channels, c + i, terms, firsts[i], seconds[i]);
        M2T_INDEPENDENT
        for (int64_t i = n_grouped; i < width; ++i) add_four_rows<true>(r, channels, c + i, terms, firsts[i], seconds[i]);
      }

      for (; r < end; ++r) {
        M2T_INDEPENDENT
        for (int64_t i = 0; i < width; ++i) {
          const Terms<A> t = terms(r * channels, c + i);
          firsts[i] += t.value;
          seconds[i] = multiply_add(t.value, t.factor, seconds[i]);
        }
      }

      for (int64_t i = 0; i < width; ++i) {
        first[c + i] += firsts[i];
        second[c + i] += seconds[i];
      }
    }
  }
}

template <typename T, typename A>
void moments(const T* x, int64_t rows, int64_t channels, const A* around, double* sum, double* squares) {
  sum_channels<A>(rows, channels, sum, squares, [=](int64_t row, int64_t c) {
    const A d = widen(x[row + c]) - around[c];
    return Terms<A>{d, d};
  });
}

inline double sigmoid(double x) { return 1 / (1 + __builtin_exp(-x)); }

// The C library's exp does not vectorise. This one splits -x into n·ln 2 + r, and sums Taylor's series of r.
M2T_INLINE float sigmoid(float x) {
  // Beyond this, the result is 1, or so small that its products would be subnormal.
  constexpr float kReach = 50;
  // Adding it rounds to a whole number, and leaves that in the lowest bits.
  constexpr float kRounder = 0x1.8p23f;
  const float below = x > kReach ? kReach : x, within = below < -kReach ? -kReach : below;
  const float rounded = multiply_add(within, -1.44269504f, kRounder), n = rounded - kRounder;
  const float r = multiply_add(n, 2.12194440e-4f, multiply_add(n, -0.693359375f, -within));

  float series = multiply_add(r, 1.f / 720, 1.f / 120);
  series = multiply_add(series, r, 1.f / 24);
  series = multiply_add(series, r, 1.f / 6);
  series = multiply_add(series, r, 0.5f);
  series = multiply_add(series, r, 1.f);
  series = multiply_add(series, r, 1.f);

  uint32_t bits;
  __builtin_memcpy(&bits, &rounded, sizeof bits);
  bits = (bits + 127) << 23;
  float power;
  __builtin_memcpy(&power, &bits, sizeof power);
  return 1 / multiply_add(series, power, 1.f);
}

// The comparisons are false for a NaN, which is kept.
template <Activation kActivation, typename A>
M2T_INLINE A activated(A value) {
  if (kActivation == Activation::kRelu) return value < A(0) ? A(0) : value;
  if (kActivation == Activation::kNone) return value;
  if (kActivation == Activation::kSilu) return value * sigmoid(value);
  const A gate = multiply_add(value, A(1.0 / 6), A(0.5)), above = gate < A(0) ? A(0) : gate;
  return value * (above > A(1) ? A(1) : above);
}

// Returns the gradient before the activation of `value`.
template <Activation kActivation, typename A>
M2T_INLINE A before(A value, A gradient) {
  if (kActivation == Activation::kRelu) return value > A(0) ? gradient : A(0);
  if (kActivation == Activation::kNone) return gradient;
  if (kActivation == Activation::kSilu) {
    const A gate = sigmoid(value);
    return gradient * gate * multiply_add(value, 1 - gate, A(1));
  }
  const A inside = multiply_add(value, A(1.0 / 3), A(0.5)), slope = value < A(3) ? inside : A(1);
  return value > A(-3) ? gradient * slope : A(0);
}

template <Activation kActivation>
struct Constant {
  static constexpr Activation kValue = kActivation;
};

template <typename Body>
inline void with_constant(Activation activation, Body body) {
  if (activation == Activation::kNone) body(Constant<Activation::kNone>());
  else if (activation == Activation::kRelu) body(Constant<Activation::kRelu>());
  else if (activation == Activation::kSilu) body(Constant<Activation::kSilu>());
  else body(Constant<Activation::kHardSwish>());
}

template <Activation kActivation, bool kResidual, typename T, typename A>
inline void normalise_as(const T* x, const T* residual, T* y, int64_t rows, int64_t channels, Affine<A> affine) {
  const A* __restrict scale = affine.scale;
  const A* __restrict shift = affine.shift;
  for (int64_t r = 0; r < rows; ++r) {
    const T* from = x + r * channels;
    const T* beside = residual + (kResidual ? r * channels : 0);
    T* to = y + r * channels;
    M2T_INDEPENDENT
    for (int64_t c = 0; c < channels; ++c) {
      A value = multiply_add(widen(from[c]), scale[c], shift[c]);
      if (kResidual) value += widen(beside[c]);
      narrow(activated<kActivation>(value), to + c);
    }
  }
}

template <typename T, typename A>
void normalise(const T* x, const T* residual, T* y, int64_t rows, int64_t channels, Affine<A> affine, Activation activation) {
  with_constant(activation, [=](auto as) {
    residual ? normalise_as<decltype(as)::kValue, true>(x, residual, y, rows, channels, affine)
             : normalise_as<decltype(as)::kValue, false>(x, residual, y, rows, channels, affine);
  });
}

template <typename T, typename A>
void sums_back(const T* dy, const T* y, const T* x, T* g, int64_t rows, int64_t channels, Affine<A> affine, const A* mean,
               Activation activation, double* sum, double* along) {
  const A* scale = affine.scale;
  const A* shift = affine.shift;
  constexpr int64_t kHalfVector = kVectorBytes / 2 / sizeof(T);

  if (y == nullptr) {
    with_constant(activation, [=](auto as) {
      constexpr int64_t kGroup = decltype(as)::kValue == Activation::kNone ? 1 : kHalfVector;
      sum_channels<A, kGroup>(rows, channels, sum, along, [=](int64_t row, int64_t c) __attribute__((always_inline)) {
        const A from = widen(x[row + c]);
        const A value = before<decltype(as)::kValue>(multiply_add(from, scale[c], shift[c]), widen(dy[row + c]));
        if (decltype(as)::kValue == Activation::kSilu) narrow(value, g + row + c);
        return Terms<A>{value, from - mean[c]};
      });
    });
  } else {
    // For bfloat16 with AVX2, all channels are the tail.
    constexpr int64_t kGroup = sizeof(T) == 2 && kVectorBytes == 32 ? 2 * kWidth : kHalfVector;
    sum_channels<A, kGroup>(rows, channels, sum, along, [=](int64_t row, int64_t c) {
      const A value = widen(y[row + c]) > A(0) ? widen(dy[row + c]) : A(0);
      narrow(value, g + row + c);
      return Terms<A>{value, widen(x[row + c]) - mean[c]};
    });
  }
}

template <Activation kActivation, typename T, typename A>
inline void input_back_as(const T* dy, const T* x, T* dx, int64_t rows, int64_t channels, Affine<A> affine, const A* mean,
                          const A* slope, const A* level) {
  for (int64_t r = 0; r < rows; ++r) {
    const T* from = dy + r * channels;
    const T* beside = x + r * channels;
    T* to = dx + r * channels;
    // The processor is slow to fetch ahead by itself here.
    for (int64_t c = 0; c < channels; c += 64 / sizeof(T)) {
      __builtin_prefetch(from + c + 2048 / sizeof(T));
      __builtin_prefetch(beside + c + 2048 / sizeof(T));
    }

    M2T_INDEPENDENT
    for (int64_t c = 0; c < channels; ++c) {
      const A value = widen(beside[c]);
      const A g = before<kActivation>(multiply_add(value, affine.scale[c], affine.shift[c]), widen(from[c]));
      narrow(multiply_add(g, affine.scale[c], -((value - mean[c]) * slope[c])) - level[c], to + c);
    }
  }
}

template <typename T, typename A>
void input_back(const T* dy, const T* x, T* dx, int64_t rows, int64_t channels, Affine<A> affine, const A* mean, const A* slope,
                const A* level, Activation activation) {
  with_constant(activation, [=](auto as) { input_back_as<decltype(as)::kValue>(dy, x, dx, rows, channels, affine, mean, slope, level); });
}

// Compares the bits of |x| as integers: their order is that of |x|, with NaN as the largest.
inline float largest(const float* x, int64_t n) {
  uint32_t most = 0;
  for (int64_t i = 0; i < n; ++i) {
    uint32_t bits;
    __builtin_memcpy(&bits, x + i, sizeof bits);
    bits &= 0x7fffffffu;
    most = bits > most ? bits : most;
  }
  float value;
  __builtin_memcpy(&value, &most, sizeof value);
  return value;
}

inline double largest(const double* x, int64_t n) {
  uint64_t most = 0;
  for (int64_t i = 0; i < n; ++i) {
    uint64_t bits;
    __builtin_memcpy(&bits, x + i, sizeof bits);
    bits &= 0x7fffffffffffffffu;
    most = bits > most ? bits : most;
  }
  double value;
  __builtin_memcpy(&value, &most, sizeof value);
  return value;
}

template <bool kAdd, typename A>
inline void quantise_as(const A* x, int64_t n, double scale, int64_t* total) {
  M2T_INDEPENDENT
  for (int64_t i = 0; i < n; ++i) {
    const int64_t value = static_cast<int64_t>(__builtin_rint(static_cast<double>(x[i]) * scale));
    total[i] = kAdd ? total[i] + value : value;
  }
}

template <typename A>
void quantise(const A* x, int64_t n, double scale, bool add, int64_t* total) {
  add ? quantise_as<true>(x, n, scale, total) : quantise_as<false>(x, n, scale, total);
}

template <typename A>
void dequantise(const int64_t* total, int64_t n, double scale, A* x) {
  M2T_INDEPENDENT
  for (int64_t i = 0; i < n; ++i) x[i] = static_cast<A>(static_cast<double>(total[i]) * scale);
}

inline int32_t rounded(float x, double scale) { return static_cast<int32_t>(__builtin_rint(x * scale)); }

void quantise_block(const float* x, int64_t n, double scale, bool is_paired, int32_t* total) {
  if (is_paired) {
    M2T_INDEPENDENT
    for (int64_t i = 0; i < n / 2; ++i) total[i] += rounded(x[2 * i], scale) + 65536 * rounded(x[2 * i + 1], scale);
  } else {
    M2T_INDEPENDENT
    for (int64_t i = 0; i < n; ++i) total[i] += rounded(x[i], scale);
  }
}

void dequantise_block(const int32_t* total, int64_t n, double unit, bool is_paired, float* x) {
  if (is_paired) {
    M2T_INDEPENDENT
    for (int64_t i = 0; i < n / 2; ++i) {
      const int32_t low = static_cast<int16_t>(total[i]);
      x[2 * i] = static_cast<float>(low * unit);
      x[2 * i + 1] = static_cast<float>(((total[i] - low) >> 16) * unit);
    }
  } else {
    M2T_INDEPENDENT
    for (int64_t i = 0; i < n; ++i) x[i] = static_cast<float>(total[i] * unit);
  }
}

template <typename A>
double square(const A* x, int64_t n) {
  constexpr int64_t kLanes = 32;
  double sums[kLanes] = {};
  int64_t i = 0;
  for (; i + kLanes <= n; i += kLanes) {
    for (int64_t lane = 0; lane < kLanes; ++lane) {
      const double value = static_cast<double>(x[i + lane]);
      sums[lane] = multiply_add(value, value, sums[lane]);
    }
  }

  // Of the rest, whole groups of four are not fused (see cpu/instructions.h).
  for (; i < n - n % 4; ++i) sums[0] += double{x[i]} * double{x[i]};
  for (; i < n; ++i) sums[0] = multiply_add(double{x[i]}, double{x[i]}, sums[0]);

  double sum = 0;
  for (double of_lane : sums) sum += of_lane;
  return sum;
}

template <typename A>
void descend(A* p, A* buffer, const A* g, int64_t n, A momentum, A inner, A decay, A outer) {
  M2T_INDEPENDENT
  for (int64_t i = 0; i < n; ++i) {
    const A moved = multiply_add(momentum, buffer[i], inner * multiply_add(decay, p[i], g[i]));
    buffer[i] = moved;
    p[i] = multiply_add(-outer, moved, p[i]);
  }
}

float root(float x) { return __builtin_sqrtf(x); }
double root(double x) { return __builtin_sqrt(x); }

// The moments of a weight without a gradient would fall to denormal numbers, which are slow, and stay there.
template <typename A>
A flushed(A x) {
  return (x < 0 ? -x : x) < A(1e-30) ? 0 : x;
}

// Every operation is rounded by itself, so that all processors keep the same replica.
template <typename A>
void adapt(A* p, A* mean, A* square, const A* g, int64_t n, const AdamUpdate& by) {
  const A new_in_mean = 1 - by.beta1, new_in_square = 1 - by.beta2;
  const A epsilon = by.epsilon, rate = by.rate, retained = by.retained, clipping = by.clipping;

  M2T_INDEPENDENT
  for (int64_t i = 0; i < n; ++i) {
    const A clipped = g[i] * clipping;
    const A m = flushed(mean[i] + new_in_mean * (clipped - mean[i]));
    const A v = flushed(square[i] + new_in_square * (clipped * clipped - square[i]));
    mean[i] = m;
    square[i] = v;
    p[i] = retained * p[i] - rate * m / (root(v) + epsilon);
  }
}

template <typename A>
void follow(A* teacher, const A* student, int64_t n, A momentum, A rest) {
  M2T_INDEPENDENT
  for (int64_t i = 0; i < n; ++i) teacher[i] = multiply_add(momentum, teacher[i], rest * student[i]);
}

template <typename T, typename A>
constexpr ChannelsLast<T, A> channels_last() {
  return {moments<T, A>, normalise<T, A>, sums_back<T, A>, input_back<T, A>};
}

template <typename A>
constexpr Flat<A> flat() {
  return {largest, quantise<A>, dequantise<A>, square<A>, descend<A>, adapt<A>, follow<A>};
}

}  // namespace

const Kernels& M2T_KERNELS() {
  static constexpr Kernels table{channels_last<float, float>(), channels_last<double, double>(), channels_last<BFloat16, float>(),
                                 flat<float>(), flat<double>(), {quantise_block, dequantise_block}};
  return table;
}

}  // namespace m2t
