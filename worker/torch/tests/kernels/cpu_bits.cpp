// Runs all of the CPU's kernels on fixed inputs, with each instruction set of this processor, and compares hashes of their
// results with the released ones. Stored runs and verified steps rely on these bits, whichever compiler built the kernels.
#include <cinttypes>
#include <cstdio>

#include "../../cpp/kernels.h"
#include "alone.h"

using namespace m2t;

namespace {

constexpr int kShapes = 20, kWidths = 40;

uint64_t hash, state;

// FNV-1a.
template <typename T>
void add_to_hash(const std::vector<T>& values) {
  const auto* bytes = reinterpret_cast<const unsigned char*>(values.data());
  for (size_t i = 0; i < values.size() * sizeof(T); ++i) hash = (hash ^ bytes[i]) * 0x100000001b3;
}

int64_t draw(int64_t least, int64_t most) {
  state = state * 6364136223846793005 + 1442695040888963407;
  return least + static_cast<int64_t>(state >> 11) % (most - least + 1);
}

// Returns numbers from −4 to 4 that use all digits of their type.
template <typename T>
std::vector<T> drawn(int64_t n) {
  std::vector<T> values(n);
  for (T& value : values) value = static_cast<T>(draw(-(1LL << 52), (1LL << 52) - 1) * 0x1p-50);
  return values;
}

template <>
std::vector<BFloat16> drawn(int64_t n) {
  std::vector<BFloat16> values;
  for (const float value : drawn<float>(n)) {
    uint32_t bits;
    std::memcpy(&bits, &value, sizeof bits);
    values.push_back({static_cast<uint16_t>(bits >> 16)});
  }
  return values;
}

template <typename T>
void run(const Convolution<T>& method, const ConvShape& shape, bool is_depthwise) {
  const int64_t n_out = ((shape.height - 1) / shape.stride + 1) * ((shape.width - 1) / shape.stride + 1);
  const auto x = drawn<T>(shape.images * shape.height * shape.width * shape.from), dy = drawn<T>(shape.images * n_out * shape.to);
  const auto weight = drawn<T>(shape.to * shape.kernel * shape.kernel * (is_depthwise ? 1 : shape.from));
  std::vector<T> y(dy.size()), dx(x.size()), dweight(weight.size());

  Alone team;
  method.forward(team, shape, x.data(), weight.data(), y.data());
  method.input_gradient(team, shape, dy.data(), weight.data(), dx.data());
  method.weight_gradient(team, shape, x.data(), dy.data(), dweight.data());

  add_to_hash(y);
  add_to_hash(dx);
  add_to_hash(dweight);
}

template <typename T>
void run(const Convolutions<T>& methods) {
  for (int i = 0; i < kShapes; ++i) {
    const bool is_wide = i % 20 == 0, is_large = i % 20 == 1;
    const auto side = [&] { return is_large ? draw(45, 50) : draw(1, 11); };
    const auto channels = [&] { return is_wide ? draw(256, 300) : draw(1, is_large ? 20 : 70); };

    ConvShape shape{draw(1, 3), side(), side(), channels(), channels(), 3, 1};
    run(methods.winograd, shape, false);

    shape.kernel = 2 * draw(0, shape.from < 20 ? 3 : 1) + 1, shape.stride = draw(1, 3);
    run(methods.direct, shape, false);

    shape.kernel = 3 + (i & 2), shape.stride = 1 + i % 2, shape.to = shape.from;
    run(methods.depthwise, shape, true);
  }
}

template <typename T, typename A>
void run(const ChannelsLast<T, A>& loops, int64_t rows, int64_t channels) {
  const auto x = drawn<T>(rows * channels), dy = drawn<T>(rows * channels), other = drawn<T>(rows * channels);
  const auto scale = drawn<A>(channels), shift = drawn<A>(channels), mean = drawn<A>(channels);
  const auto slope = drawn<A>(channels), level = drawn<A>(channels);
  const Affine<A> affine{scale.data(), shift.data()};
  std::vector<T> out(x.size());
  std::vector<double> sums(2 * channels);

  loops.moments(x.data(), rows, channels, mean.data(), &sums[0], &sums[channels]);
  add_to_hash(sums);

  for (const Activation activation : {Activation::kNone, Activation::kRelu, Activation::kHardSwish}) {
    for (const T* optional : {other.data(), static_cast<const T*>(nullptr)}) {
      loops.normalise(x.data(), optional, out.data(), rows, channels, affine, activation);
      add_to_hash(out);

      sums.assign(sums.size(), 0);
      loops.sums_back(dy.data(), optional, x.data(), out.data(), rows, channels, affine, mean.data(), activation, &sums[0], &sums[channels]);
      add_to_hash(sums);
      if (optional) add_to_hash(out);
    }

    loops.input_back(dy.data(), x.data(), out.data(), rows, channels, affine, mean.data(), slope.data(), level.data(), activation);
    add_to_hash(out);
  }
}

template <typename A>
void run(const Flat<A>& loops, int64_t n) {
  auto p = drawn<A>(n), buffer = drawn<A>(n), g = drawn<A>(n), rates = drawn<A>(4);
  add_to_hash(std::vector<double>{loops.largest(g.data(), n), loops.square(g.data(), n)});

  std::vector<int64_t> total(n);
  loops.quantise(g.data(), n, 1e9, false, total.data());
  loops.quantise(p.data(), n, 1e9, true, total.data());
  loops.dequantise(total.data(), n, 1e-9, g.data());
  add_to_hash(total);
  add_to_hash(g);

  loops.descend(p.data(), buffer.data(), g.data(), n, rates[0], rates[1], rates[2], rates[3]);
  add_to_hash(p);
  add_to_hash(buffer);

  loops.follow(g.data(), p.data(), n, rates[0], rates[1]);
  add_to_hash(g);
}

void run(const ConvKernels& kernels) {
  run(kernels.f32);
  run(kernels.f64);
}

void run(const TokenKernels& kernels) {
  Alone team;
  for (int i = 0; i < kShapes; ++i) {
    const ConvShape shape{draw(1, 200), 1, 1, draw(1, 300), draw(1, 70), 1, 1};
    auto x = drawn<float>(shape.images * shape.from), dx = drawn<float>(x.size()), activated = x;
    auto weight = drawn<float>(shape.to * shape.from), bias = drawn<float>(shape.to), y = drawn<float>(shape.images * shape.to);

    kernels.linear(team, shape, {x.data(), weight.data(), bias.data(), i % 2 == 0}, y.data());
    kernels.gelu_backward(x.data(), x.size(), activated.data(), dx.data());
    for (const auto& result : {y, activated, dx}) add_to_hash(result);
  }

  for (int i = 0; i < kShapes; ++i) {
    const AttentionShape shape{1, 1, draw(1, 100), draw(1, 100), draw(1, 70), 0.1f};
    std::vector<std::vector<float>> tensors;
    const auto tokens = [&](int64_t n) { return Heads{tensors.emplace_back(drawn<float>(n * shape.width)).data(), 0, 0, shape.width}; };
    const AttentionOperands operands{tokens(shape.queries), tokens(shape.keys), tokens(shape.keys)};
    const AttentionOperands gradients{tokens(shape.queries), tokens(shape.keys), tokens(shape.keys)};

    kernels.attend(team, shape, operands, tokens(shape.queries));
    kernels.attend_backward(team, shape, operands, tokens(shape.queries), gradients);
    for (const auto& tensor : tensors) add_to_hash(tensor);
  }
}

void run(const Kernels& kernels) {
  for (int i = 0; i < kWidths; ++i) {
    const int64_t rows = i % 10 == 7 ? draw(129, 270) : draw(1, 24), channels = i == 0 ? 571 : i;
    run(kernels.f32, rows, channels);
    run(kernels.f64, rows, channels);
    run(kernels.bf16, rows, channels);
  }

  for (int i = 0; i < 20 * kWidths; ++i) {
    run(kernels.flat32, i % 100);
    run(kernels.flat64, i % 100);
  }
}

template <typename Table>
bool differs(const char* name, const Table& table, uint64_t released) {
  hash = 0xcbf29ce484222325, state = 0;
  run(table);

  if (hash != released) std::printf("the hash of %s is 0x%016" PRIx64 ", not 0x%016" PRIx64 "\n", name, hash, released);
  return hash != released;
}

}  // namespace

int main() {
#ifdef __aarch64__
  bool fails = differs("kernels_plain", kernels_plain(), 0x0e254d437199de61);
  fails |= differs("convolutions_plain", convolutions_plain(), 0x3d3e215c857b8745);
#else
  bool fails = differs("kernels_plain", kernels_plain(), 0xab9fb857e1fc162e);
  fails |= differs("convolutions_plain", convolutions_plain(), 0xda306c57ce37a62e);
  fails |= differs("tokens_plain", convolutions_plain().tokens, 0xc6f9b7eee32809e4);
#endif

#if defined(M2T_X86) && defined(__x86_64__)
  if (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma")) {
    fails |= differs("kernels_avx2", kernels_avx2(), 0xca496a438149072f);
    fails |= differs("convolutions_avx2", convolutions_avx2(), 0x3d3e215c857b8745);
    fails |= differs("tokens_avx2", convolutions_avx2().tokens, 0x06a7a6036ff3d037);
  }

  if (__builtin_cpu_supports("avx512bw") && __builtin_cpu_supports("avx512vl") && __builtin_cpu_supports("avx512dq")) {
    fails |= differs("kernels_avx512", kernels_avx512(), 0x3bec1f4f88ab53e6);
    fails |= differs("convolutions_avx512", convolutions_avx512(), 0xe89c7469fb26280b);
  }
#endif

  return fails;
}
