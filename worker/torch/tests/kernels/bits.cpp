// Runs all kernels on fixed inputs, and compares a hash of their results with that of the first release of the kernels.
// Deterministic runs rely on these bits, so a faster kernel must keep its order of sums and its roundings.
#include <cstdint>
#include <cstdio>
#include <memory>
#include <random>
#include <vector>

#include "../../cpp/gpu/norm_kernels.cu"

using namespace m2t::gpu;

namespace {

constexpr uint64_t kReleased = 0xcdb47148062c3bae;

// FNV-1a.
uint64_t hash = 0xcbf29ce484222325;

template <typename T>
void add_to_hash(const std::vector<T>& values) {
  const auto* bytes = reinterpret_cast<const unsigned char*>(values.data());
  for (size_t i = 0; i < values.size() * sizeof(T); ++i) hash = (hash ^ bytes[i]) * 0x100000001b3;
}

// Returns numbers from −2 to 2. The standard fixes those of the generator, but not those of its distributions.
template <typename T>
std::vector<T> drawn(size_t n) {
  static std::minstd_rand random;
  std::vector<T> values(n);
  for (T& value : values) round_into(value, random() * 0x1p-29f - 2);
  return values;
}

template <typename Shared>
void launch(Kernel name, const Arguments& a) {
  const auto kernel = std::make_unique<Shared>();
  for (int block = 0; block < a.grid.n_tiles * n_slabs_of(name, a.grid); ++block) {
    for (int phase = 0; phase < Shared::kPhases; ++phase) {
      for (int thread = 0; thread < kThreads; ++thread) kernel->run(phase, a, {block % a.grid.n_tiles, block / a.grid.n_tiles, thread});
    }
  }
}

enum Feature { kRelu = 1, kResidual = 2, kFork = 4, kAll = 7 };

// Runs the forward and the backward pass of a layer.
template <typename T, int W>
void run_layer(long long rows, int channels, int features) {
  const size_t n = rows * channels;
  const auto x = drawn<T>(n), residual = drawn<T>(n), dy = drawn<T>(n), dy_of_fork = drawn<T>(n);
  const auto weight = drawn<float>(channels), bias = drawn<float>(channels);
  std::vector<T> y(n), dx(n), dresidual(n);
  std::vector<float> centre(channels), sums(2 * kMaxSlabs * channels), used(kUsedRows * channels), dweight(channels), dbias(channels);
  Arguments a{};
  a.grid = grid_of(rows, channels, W);
  a.x = x.data();
  a.y = y.data();
  if (features & kResidual) a.residual = residual.data();
  a.weight = weight.data();
  a.bias = bias.data();
  a.centre = centre.data();
  a.sums = sums.data();
  a.used = used.data();
  a.mean_share = a.variance_share = a.is_by_batch = 1;
  a.epsilon = 1e-5f;
  a.then = features & kRelu ? Arguments::kRelu : Arguments::kNothing;
  launch<Moments<T, W>>(kMoments, a);
  launch<Normalise<T, W>>(kNormalise, a);

  if (!a.residual || !(features & kRelu)) a.y = nullptr;
  if (features & kFork) a.dy_of_fork = dy_of_fork.data();
  if (a.residual) a.dresidual = dresidual.data();
  a.dy = dy.data();
  a.dx = dx.data();
  a.dweight = dweight.data();
  a.dbias = dbias.data();
  launch<GradientSums<T, W>>(kGradientSums, a);
  launch<InputGradient<T, W>>(kInputGradient, a);
  for (const auto* result : {&y, &dx, &dresidual}) add_to_hash(*result);
  for (const auto* result : {&used, &dweight, &dbias}) add_to_hash(*result);
}

template <typename T, int W>
void run_layers() {
  for (int features = 0; features <= kAll; ++features) run_layer<T, W>(1001, 72, features);
  // This has more slabs of results than of sums, and a thread has more rows than it loads at once.
  run_layer<T, W>(W * 9001LL, 64, kRelu);
}

}  // namespace

int main() {
  run_layers<float, 1>();
  run_layers<float, 4>();
  run_layers<BFloat16, 1>();
  run_layers<BFloat16, 8>();
  if (hash == kReleased) return 0;
  fprintf(stderr, "the results have the hash %#llx\n", static_cast<unsigned long long>(hash));
  return 1;
}
