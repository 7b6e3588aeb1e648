// Convolves seeded shapes in float32, and compares the results with plain sums in float64. Every buffer has exactly the
// size that was asked for, so that AddressSanitizer sees an access beyond it, and begins full of NaNs.
#include <cmath>
#include <cstdio>
#include <random>
#include <vector>

#include "alone.h"
#include "convolutions.h"

namespace {

// Of x, the weight and y, in this order.
template <typename T>
struct Tensors {
  std::vector<T> of[3];
};

__attribute__((no_sanitize_address)) Tensors<double> plain(const m2t::ConvShape& shape, bool is_depthwise, const Tensors<float>& given) {
  Tensors<double> sums;
  for (int i = 0; i < 3; ++i) sums.of[i].resize(given.of[i].size());
  const float *x = given.of[0].data(), *weight = given.of[1].data(), *dy = given.of[2].data();
  double *dx = sums.of[0].data(), *dweight = sums.of[1].data(), *y = sums.of[2].data();
  const int64_t n_taps = shape.kernel * shape.kernel, n_from = is_depthwise ? 1 : shape.from;
  int64_t out = 0;
  for (int64_t image = 0; image < shape.images; ++image) {
    for (int64_t row = 0; row < shape.height; row += shape.stride) {
      for (int64_t column = 0; column < shape.width; column += shape.stride) {
        for (int64_t to = 0; to < shape.to; ++to, ++out) {
          for (int64_t tap = 0; tap < n_taps; ++tap) {
            const int64_t i = row + tap / shape.kernel - shape.kernel / 2, j = column + tap % shape.kernel - shape.kernel / 2;
            if (i < 0 || i >= shape.height || j < 0 || j >= shape.width) continue;
            const int64_t in = ((image * shape.height + i) * shape.width + j) * shape.from + (is_depthwise ? to : 0), at = (to * n_taps + tap) * n_from;
            for (int64_t c = 0; c < n_from; ++c) {
              y[out] += double{x[in + c]} * weight[at + c];
              dx[in + c] += double{dy[out]} * weight[at + c];
              dweight[at + c] += double{dy[out]} * x[in + c];
            }
          }
        }
      }
    }
  }
  return sums;
}

// Returns the largest error in norm.
double error_of(const m2t::Convolution<float>& method, const m2t::ConvShape& shape, bool is_depthwise, std::mt19937& random) {
  const int64_t n_out = ((shape.height - 1) / shape.stride + 1) * ((shape.width - 1) / shape.stride + 1);
  const int64_t sizes[] = {shape.images * shape.height * shape.width * shape.from,
                           shape.to * shape.kernel * shape.kernel * (is_depthwise ? 1 : shape.from), shape.images * n_out * shape.to};
  Tensors<float> given, found;
  for (int i = 0; i < 3; ++i) {
    given.of[i] = found.of[i] = std::vector<float>(sizes[i], NAN);
    for (float& value : given.of[i]) value = static_cast<float>(random()) / 4e9f - 0.5f;
  }
  Alone team;
  method.input_gradient(team, shape, given.of[2].data(), given.of[1].data(), found.of[0].data());
  method.weight_gradient(team, shape, given.of[0].data(), given.of[2].data(), found.of[1].data());
  method.forward(team, shape, given.of[0].data(), given.of[1].data(), found.of[2].data());
  const Tensors<double> expected = plain(shape, is_depthwise, given);
  double worst = 0;
  for (int i = 0; i < 3; ++i) {
    double off = 0, all = 0;
    for (int64_t at = 0; at < sizes[i]; ++at) {
      off += std::pow(found.of[i][at] - expected.of[i][at], 2);
      all += std::pow(expected.of[i][at], 2);
    }
    worst = std::fmax(worst, std::isnan(off) ? INFINITY : std::sqrt(off / all));
  }
  return worst;
}

}  // namespace

int main() {
  const m2t::Convolutions<float>& all = m2t::convolutions_plain().f32;
  double worst = 0;
  for (int seed = 0; seed < 1000; ++seed) {
    std::mt19937 random(seed);
    const auto draw = [&](int64_t least, int64_t most) { return least + static_cast<int64_t>(random() % (most - least + 1)); };
    const bool is_wide = seed % 100 == 0, is_large = seed % 100 == 1;
    const auto side = [&] { return is_large ? draw(30, 50) : draw(1, is_wide ? 6 : 11); };
    const auto channels = [&] { return is_wide ? draw(256, 300) : draw(1, is_large ? 20 : 70); };
    m2t::ConvShape shape{draw(1, 3), side(), side(), channels(), channels(), 3, 1};
    worst = std::fmax(worst, error_of(all.winograd, shape, false, random));
    shape.kernel = 2 * draw(0, shape.from < 20 ? 3 : 1) + 1, shape.stride = draw(1, 3);
    worst = std::fmax(worst, error_of(all.direct, shape, false, random));
    shape.kernel = 2 * draw(1, 2) + 1, shape.stride = draw(1, 2), shape.to = shape.from;
    worst = std::fmax(worst, error_of(all.depthwise, shape, true, random));
  }
  std::printf("%e", worst);
}
