// What a view does to one pixel, with the bits of the loader (common/pictures/src/augment/).
#ifndef M2T_VIEW_PIXELS_H
#define M2T_VIEW_PIXELS_H

#include "norm_elements.h"

namespace m2t::gpu {

// A product that is rounded by itself. A compiler would fuse it with a sum, which the loader does not.
#ifdef __CUDACC_RTC__
M2T_DEVICE float times(float a, float b) { return __fmul_rn(a, b); }
M2T_DEVICE double times(double a, double b) { return __dmul_rn(a, b); }
#else
template <typename Number>
Number times(Number a, Number b) {
  const volatile Number product = a * b;
  return product;
}
#endif

template <typename Number>
M2T_DEVICE Number least(Number a, Number b) {
  return a < b ? a : b;
}

template <typename Number>
M2T_DEVICE Number most(Number a, Number b) {
  return a > b ? a : b;
}

// Three levels from 0 to 255. In memory they are one word, with red in the lowest byte.
struct Pixel {
  unsigned r, g, b;

  M2T_DEVICE static Pixel of(unsigned word) { return {word & 255, word >> 8 & 255, word >> 16}; }
  M2T_DEVICE unsigned word() const { return r | g << 8 | b << 16; }
  M2T_DEVICE unsigned luma() const { return (r * 19595 + g * 38470 + b * 7471 + 0x8000) >> 16; }
};

// As `Jitter` in src/views.rs.
enum Jitter : unsigned char { kNoJitter, kBrightness, kContrast, kSaturation, kHue };

M2T_DEVICE unsigned to_level(float value) { return static_cast<int>(least(most(value, 0.f), 255.f)); }

M2T_DEVICE Pixel blended(Pixel pixel, float base, float factor) {
  const auto blend = [&](unsigned level) { return to_level(base + times(factor, static_cast<float>(level) - base)); };
  return {blend(pixel.r), blend(pixel.g), blend(pixel.b)};
}

M2T_DEVICE Pixel of_hsv(unsigned hue, unsigned saturation, unsigned value) {
  const unsigned sixths = 6 * hue, sector = sixths / 255;
  const float past = static_cast<float>(sixths % 255) / 255.f, share = static_cast<float>(saturation) / 255.f;
  const auto level = [&](float part) { return to_level(times(static_cast<float>(value), part) + 0.5f); };

  // The middle channel rises in the even sectors, and falls in the odd ones. Sector 6 equals sector 0.
  const unsigned low = level(1.f - share), middle = level(1.f - times(share, sector % 2 ? past : 1.f - past));
  const auto channel = [&](unsigned sectors_of_value, unsigned sectors_of_low) {
    return sectors_of_value >> sector & 1 ? value : sectors_of_low >> sector & 1 ? low : middle;
  };
  return {channel(0b1100001, 0b0001100), channel(0b0000110, 0b0110000), channel(0b0011000, 0b1000011)};
}

// Adds `shift` to the 8-bit hue, modulo 256.
M2T_DEVICE Pixel hue_turned(Pixel pixel, unsigned shift) {
  const unsigned r = pixel.r, g = pixel.g, b = pixel.b;
  const unsigned high = most(most(r, g), b), low = least(least(r, g), b), middle = r ^ g ^ b ^ high ^ low;
  const float range = high - low, part = static_cast<float>(high - middle) / most(range, 1.f);

  const float place = r == high ? 0 : g == high ? 2 : 4;
  const bool is_rising = (r == high ? b : g == high ? r : g) == low;
  const float turn = (is_rising ? place + 1.f - part : place - 1.f + part) / 6.f;
  const unsigned hue = to_level(times(turn < 0 ? turn + 1.f : turn, 255.f));

  const float saturation = range / most(static_cast<float>(high), 1.f);
  return of_hsv((hue + shift) & 255, to_level(times(saturation, 255.f)), high);
}

// `mean` is the mean luma of the picture, which only the contrast needs.
M2T_DEVICE Pixel jittered(Pixel pixel, Jitter jitter, float amount, unsigned mean) {
  if (jitter == kNoJitter) return pixel;
  if (jitter == kHue) return hue_turned(pixel, static_cast<int>(amount));
  return blended(pixel, jitter == kBrightness ? 0 : jitter == kContrast ? mean : pixel.luma(), amount);
}

// One pass of the box filter. The weights have 24 fractional bits, and `inner` is 0 without a blur.
struct BoxFilter {
  int radius;
  unsigned inner, outer;

  // Filters a line of `n` words that lie `stride` apart. Pixels beyond an end repeat it.
  M2T_DEVICE unsigned at(const unsigned* line, int stride, int n, int place) const {
    const auto word = [&](int offset) { return line[least(most(place + offset, 0), n - 1) * stride]; };
    // Red and blue share a word, because a sum has at most 16 bits.
    constexpr unsigned kRedBlue = 0xff00ff, kGreen = 0xff00;
    const unsigned centre = line[place * stride];
    unsigned red_blue = centre & kRedBlue, green = centre & kGreen;
    M2T_NO_UNROLL for (int offset = 1; offset <= radius; ++offset) {
      const unsigned before = word(-offset), after = word(offset);
      red_blue += (before & kRedBlue) + (after & kRedBlue);
      green += (before & kGreen) + (after & kGreen);
    }

    const unsigned before = word(-radius - 1), after = word(radius + 1);
    const unsigned outer_red_blue = (before & kRedBlue) + (after & kRedBlue), outer_green = (before & kGreen) + (after & kGreen);
    const auto level = [&](unsigned sum, unsigned edges) { return (sum * inner + edges * outer + (1u << 23)) >> 24; };
    return Pixel{level(red_blue & 0xffff, outer_red_blue & 0xffff), level(green >> 8, outer_green >> 8), level(red_blue >> 16, outer_red_blue >> 16)}
        .word();
  }
};

// The source pixels under the triangle filter of one resized pixel, along one axis.
struct Triangle {
  static constexpr int kOneBits = 22;
  double centre, slope, sum;
  int first, n;

  M2T_DEVICE void place(int pixel, int from, int to) {
    const double scale = static_cast<double>(from) / to, support = most(scale, 1.0);
    centre = times(pixel + 0.5, scale);
    slope = 1 / support;
    first = most(static_cast<int>(centre - support + 0.5), 0);
    n = least(static_cast<int>(centre + support + 0.5), from) - first;

    double total = 0;
    M2T_NO_UNROLL for (int tap = 0; tap < n; ++tap) total += height(tap);
    sum = total;
  }

  M2T_DEVICE double height(int tap) const {
    const double distance = times(first + tap - centre + 0.5, slope);
    return most(1 - most(distance, -distance), 0.0);
  }

  M2T_DEVICE unsigned weight(int tap) const { return static_cast<unsigned>(0.5 + times(height(tap) / sum, 1.0 * (1 << kOneBits))); }
};

// A weighted sum of pixels.
struct PixelSum {
  static constexpr unsigned kHalf = 1u << (Triangle::kOneBits - 1);
  unsigned r = kHalf, g = kHalf, b = kHalf;

  M2T_DEVICE void add(Pixel pixel, unsigned weight) {
    r += pixel.r * weight;
    g += pixel.g * weight;
    b += pixel.b * weight;
  }

  M2T_DEVICE Pixel rounded() const {
    const auto level = [](unsigned sum) { return least(sum >> Triangle::kOneBits, 255u); };
    return {level(r), level(g), level(b)};
  }
};

}  // namespace m2t::gpu

#endif
