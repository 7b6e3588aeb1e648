// Runs the last block of each kernel on activations of more than 2³² elements. Their memory is reserved, and only the
// pages of that block are ever touched. An index that wraps around misses the values in the last row.
#include <sys/mman.h>

#include <cstdio>
#include <cstdlib>
#include <memory>
#include <vector>

#include "../../cpp/gpu/norm_kernels.cu"

using namespace m2t::gpu;

namespace {

void expect(bool holds, const char* what) {
  if (holds) return;
  fprintf(stderr, "wrong: %s\n", what);
  exit(1);
}

BFloat16* reserve(long long n) {
  void* memory = mmap(nullptr, n * sizeof(BFloat16), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  expect(memory != MAP_FAILED, "the address space cannot be reserved");
  madvise(memory, n * sizeof(BFloat16), MADV_NOHUGEPAGE);
  return static_cast<BFloat16*>(memory);
}

// Runs the phases of the block that has the last element. Of its pass over the rows, only one thread takes part: the
// one with that element.
template <typename Shared>
void run_last(Kernel name, const Arguments& a) {
  const int pass = name == kMoments || name == kGradientSums ? 0 : 2;
  const Grid& grid = a.grid;
  const int n_rows = kThreads / grid.lanes;
  const int slab = (grid.rows - 1) / n_rows % n_slabs_of(name, grid);
  const int owner = (grid.rows - 1) % n_rows * grid.lanes + (grid.channels - 1) / grid.width % grid.lanes;
  const auto kernel = std::make_unique<Shared>();
  for (int phase = 0; phase < Shared::kPhases; ++phase) {
    for (int thread = 0; thread < kThreads; ++thread) {
      if (phase != pass || thread == owner) kernel->run(phase, a, {grid.n_tiles - 1, slab, thread});
    }
  }
}

template <int W>
void check(long long rows, int channels) {
  const long long last = rows * channels - 1;
  const int c = channels - 1;
  expect(last > 1LL << 32, "the activation is large");
  BFloat16 *x = reserve(last + 1), *y = reserve(last + 1), *dy = reserve(last + 1);
  round_into(x[last], 3);
  round_into(dy[last], 5);
  Arguments a{};
  a.grid = grid_of(rows, channels, W);
  const auto total = [&](Sum sum) {
    float all = 0;
    for (int slab = 0; slab < a.grid.n_slabs; ++slab) all += a.sums[index_of_sum(a.grid, slab, sum, c)];
    return all;
  };
  std::vector<float> ones(channels, 1), zeros(channels), centre(channels), sums(2 * a.grid.n_slabs * channels);
  std::vector<float> used(kUsedRows * channels), dweight(channels), dbias(channels);
  a.x = x;
  a.centre = centre.data();
  a.sums = sums.data();
  run_last<Moments<BFloat16, W>>(kMoments, a);
  expect(total(kFirst) == 3 && total(kSecond) == 9, "the moments");

  a.y = y;
  a.weight = a.bias = a.base_variance = ones.data();
  a.base_mean = zeros.data();
  run_last<Normalise<BFloat16, W>>(kNormalise, a);
  expect(widened(y[last]) == 4, "the output");

  used[kScale * channels + c] = 2;
  a.used = used.data();
  a.dy = dy;
  run_last<GradientSums<BFloat16, W>>(kGradientSums, a);
  expect(total(kFirst) == 5 && total(kSecond) == 15, "the sums of the gradient");

  a.dx = dy;
  a.dweight = dweight.data();
  a.dbias = dbias.data();
  run_last<InputGradient<BFloat16, W>>(kInputGradient, a);
  expect(widened(dy[last]) == 10, "the gradient of the input");
  for (BFloat16* memory : {x, y, dy}) munmap(memory, (last + 1) * sizeof(BFloat16));
}

}  // namespace

int main() {
  check<8>((1LL << 24) + 77, 256);
  check<1>((1LL << 26) + 5, 67);
  // Here the rows alone exceed 32 bits.
  check<1>((1LL << 32) + 9, 1);
}
