// Depthwise convolutions. Vectors run over the channels, and a few neighbouring pixels share the loads of a row.
#pragma once
#include "work.h"

namespace m2t {
namespace {
namespace depthwise {

// Neighbouring pixels. A multiple of every stride.
constexpr int kRun = 4;

template <typename Element>
struct Image {
  Element* at;
  int64_t height, width, channels;

  Image of(int64_t image) const { return {at + image * height * width * channels, height, width, channels}; }

  // Finds the channels of kCount pixels of a row, or `beyond` outside of the image.
  template <int kCount>
  M2T_INLINE void find(int64_t y, int64_t left, Element* beyond, Element* (&pixels)[kCount]) const {
    const bool has_row = y >= 0 && y < height;
    M2T_UNROLL for (int i = 0; i < kCount; ++i) {
      pixels[i] = has_row && static_cast<uint64_t>(left + i) < static_cast<uint64_t>(width) ? at + (y * width + left + i) * channels : beyond;
    }
  }
};

// Which pixels of the other side a run of pixels is connected with: inputs, or outputs if it goes kBack.
template <int kKernelSide, int kStride, bool kBack>
struct Reach {
  static constexpr int kKernel = kKernelSide, kPadding = kKernel / 2, kMargin = kBack ? kPadding / kStride : kPadding;
  static constexpr int kCount = kBack ? kMargin + (kRun - 1 + kPadding) / kStride + 1 : (kRun - 1) * kStride + kKernel;

  static constexpr bool connects(int64_t place, int tap) { return !kBack || (place + kPadding - tap) % kStride == 0; }
  static constexpr int64_t other(int64_t place, int tap) { return kBack ? (place + kPadding - tap) / kStride : place * kStride + tap - kPadding; }
  static constexpr int64_t first(int64_t left) { return (kBack ? left / kStride : left * kStride) - kMargin; }
};

// Weights or their gradients as [tap][channel], in whole vectors, and behind them a row of zeros.
template <typename T>
struct Taps {
  T* at;
  int64_t n, stride;

  static int64_t size(const ConvShape& shape) { return (shape.kernel * shape.kernel + 1) * round_up(shape.from, kLanes<T>); }

  Taps(T* at, const ConvShape& shape) : at(at), n(shape.kernel * shape.kernel), stride(round_up(shape.from, kLanes<T>)) { clear(at, size(shape)); }

  const T* zeros() const { return at + n * stride; }
};

template <typename T, typename R>
void convolve_row(Image<const T> from, const Taps<T> taps, Image<T> to, int64_t y) {
  for (int64_t left = 0; left < to.width; left += kRun) {
    const T* pixels[R::kKernel][R::kCount];
    int rows[R::kKernel], n_rows = 0;
    for (int row = 0; row < R::kKernel; ++row) {
      if (!R::connects(y, row) || R::other(y, row) < 0 || R::other(y, row) >= from.height) continue;
      from.find(R::other(y, row), R::first(left), taps.zeros(), pixels[n_rows]);
      rows[n_rows++] = row;
    }
    T* const first = to.at + (y * to.width + left) * to.channels;
    for (int64_t c = 0; c < to.channels; c += kLanes<T>) {
      const Lanes<T> lanes(to.channels - c);
      Vector<T> sums[kRun] = {};
      for (int i = 0; i < n_rows; ++i) {
        Vector<T> values[R::kCount];
        M2T_UNROLL for (int x = 0; x < R::kCount; ++x) values[x] = lanes.load(pixels[i][x] + c);
        M2T_UNROLL for (int tap = 0; tap < R::kKernel; ++tap) {
          const Vector<T> weight = load(taps.at + (rows[i] * R::kKernel + tap) * taps.stride + c);
          M2T_UNROLL for (int x = 0; x < kRun; ++x) {
            if (R::connects(x, tap)) sums[x] = multiply_add(weight, values[R::other(x, tap) + R::kMargin], sums[x]);
          }
        }
      }
      M2T_UNROLL for (int x = 0; x < kRun; ++x) {
        if (left + x < to.width) lanes.store(first + x * to.channels + c, sums[x]);
      }
    }
  }
}

template <typename T, typename R>
void add_row(Image<const T> input, Image<const T> dy, int64_t y, const Taps<T> sums) {
  for (int64_t left = 0; left < dy.width; left += kRun) {
    const T *pixels[R::kKernel][R::kCount], *outputs[kRun];
    const int64_t top = R::other(y, 0), first_row = most(0, -top), end_row = least(R::kKernel, input.height - top);
    for (int64_t row = first_row; row < end_row; ++row) input.find(top + row, R::first(left), sums.zeros(), pixels[row]);
    dy.find(y, left, sums.zeros(), outputs);
    for (int64_t c = 0; c < dy.channels; c += kLanes<T>) {
      const Lanes<T> lanes(dy.channels - c);
      Vector<T> gradients[kRun];
      M2T_UNROLL for (int x = 0; x < kRun; ++x) gradients[x] = lanes.load(outputs[x] + c);
      for (int64_t row = first_row; row < end_row; ++row) {
        Vector<T> values[R::kCount];
        M2T_UNROLL for (int x = 0; x < R::kCount; ++x) values[x] = lanes.load(pixels[row][x] + c);
        M2T_UNROLL for (int tap = 0; tap < R::kKernel; ++tap) {
          Vector<T> sum{};
          M2T_UNROLL for (int x = 0; x < kRun; ++x) sum = multiply_add(gradients[x], values[R::other(x, tap) + R::kMargin], sum);
          T* const to = sums.at + (row * R::kKernel + tap) * sums.stride + c;
          store(to, load(to) + sum);
        }
      }
    }
  }
}

template <bool kBack, typename Body>
void with_reach(const ConvShape& shape, const Body& body) {
  if (shape.kernel == 3) shape.stride == 1 ? body(Reach<3, 1, kBack>()) : body(Reach<3, 2, kBack>());
  else if (shape.kernel == 7) body(Reach<7, 1, kBack>());
  else shape.stride == 1 ? body(Reach<5, 1, kBack>()) : body(Reach<5, 2, kBack>());
}

template <typename Element>
Image<Element> input(Element* at, const ConvShape& shape) {
  return {at, shape.height, shape.width, shape.from};
}

template <typename Element>
Image<Element> output(Element* at, const ConvShape& shape) {
  return {at, out_side(shape.height, shape), out_side(shape.width, shape), shape.from};
}

template <typename T, bool kBack>
void convolve(Team& team, const ConvShape& shape, Image<const T> from, const T* weight, Image<T> to) {
  const Taps<T> taps(allocate<T>(team, Taps<T>::size(shape)), shape);
  for (int64_t c = 0; c < shape.from; ++c) {
    for (int64_t tap = 0; tap < taps.n; ++tap) taps.at[tap * taps.stride + c] = weight[c * taps.n + tap];
  }
  const Parts bands(shape.images * to.height, n_parts(shape.images * to.height, 2 * kItems));
  with_reach<kBack>(shape, [&](auto reach) {
    each<T>(team, bands.n, 0, [&](int64_t band, T*) {
      for (int64_t row = bands[band].first; row < bands[band].end(); ++row) {
        convolve_row<T, decltype(reach)>(from.of(row / to.height), taps, to.of(row / to.height), row % to.height);
      }
    });
  });
}

template <typename T>
void forward(Team& team, const ConvShape& shape, const T* x, const T* weight, T* y) {
  convolve<T, false>(team, shape, input(x, shape), weight, output(y, shape));
}

template <typename T>
void input_gradient(Team& team, const ConvShape& shape, const T* dy, const T* weight, T* dx) {
  convolve<T, true>(team, shape, output(dy, shape), weight, input(dx, shape));
}

template <typename T>
void weight_gradient(Team& team, const ConvShape& shape, const T* x, const T* dy, T* dweight) {
  const Image<const T> from = input(x, shape), to = output(dy, shape);
  const int64_t n_rows = shape.images * to.height, n = Taps<T>::size(shape);
  const Parts slabs(n_rows, most(n_parts(n_rows, kItems), 128 / to.width));
  T* const total = allocate<T>(team, n);
  const SlabSums<T> sums(team, slabs.n, total, n);
  with_reach<false>(shape, [&](auto reach) {
    each<T>(team, slabs.n, 0, [&](int64_t slab, T*) {
      const Taps<T> own(sums[slab], shape);
      for (int64_t row = slabs[slab].first; row < slabs[slab].end(); ++row) {
        add_row<T, decltype(reach)>(from.of(row / to.height), to.of(row / to.height), row % to.height, own);
      }
    });
  });
  sums.add_up();
  const int64_t n_taps = shape.kernel * shape.kernel, stride = round_up(shape.from, kLanes<T>);
  for (int64_t c = 0; c < shape.from; ++c) {
    for (int64_t tap = 0; tap < n_taps; ++tap) dweight[c * n_taps + tap] = total[tap * stride + c];
  }
}

}  // namespace depthwise
}  // namespace
}  // namespace m2t
