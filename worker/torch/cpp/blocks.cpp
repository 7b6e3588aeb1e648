// The passes of an exact sum in blocks on the CPU. src/blocks.rs has the format, and checks the tensors.
#include "shim.h"

#include <algorithm>
#include <cmath>

#include "chunks.h"

namespace m2t {

// As `RawBlockSum` in src/shim.rs. A pass ignores the tensors that it does not need.
struct BlockSum {
  const at::Tensor* bounds;
  const at::Tensor* const* parts;
  size_t n_parts;
  const at::Tensor* largest;
  const at::Tensor* total;
  const at::Tensor* mean;
  double limit, factor;
  bool is_paired;
};

namespace {

// As `Pass` in src/blocks.rs.
enum BlockPass : uint8_t { kMeasure = 1, kQuantise = 2, kDequantise = 4 };

constexpr int64_t kLongestBlock = 1024;
constexpr int64_t kBlocksPerChunk = kChunk / kLongestBlock;

template <typename T>
T* elements_of(const at::Tensor* x) {
  return x->defined() ? x->data_ptr<T>() : nullptr;
}

void sum_blocks(const BlockSum& sum, uint8_t passes, int64_t first, int64_t end) {
  const Kernels& loops = kernels();
  const int64_t* bounds = elements_of<int64_t>(sum.bounds);
  float* maxima = elements_of<float>(sum.largest);
  int32_t* totals = elements_of<int32_t>(sum.total);
  float* mean = elements_of<float>(sum.mean);
  std::vector<const float*> parts;
  for (size_t i = 0; i < sum.n_parts; ++i) parts.push_back(elements_of<float>(sum.parts[i]));

  // Without peers, the integers never leave the cache.
  int32_t scratch[kLongestBlock];
  const int per_word = sum.is_paired ? 2 : 1;

  for (int64_t block = first; block < end; ++block) {
    const int64_t at = bounds[block], n = bounds[block + 1] - at;
    int32_t* total = totals ? totals + at / per_word : scratch;
    float& largest = maxima[block];

    if (passes & kMeasure) {
      largest = 0;
      for (const float* part : parts) {
        const float own = loops.flat32.largest(part + at, n);
        largest = std::max(largest, std::isnan(own) ? INFINITY : own);
      }
    }

    if (passes & kQuantise) {
      std::fill_n(total, n / per_word, 0);
      if (largest > 0 && std::isfinite(largest)) {
        for (const float* part : parts) loops.block.quantise(part + at, n, sum.limit / largest, sum.is_paired, total);
      }
    }

    if (passes & kDequantise) loops.block.dequantise(total, n, largest * sum.factor, sum.is_paired, mean + at);
  }
}

}  // namespace
}  // namespace m2t

extern "C" char* m2t_sum_blocks(const m2t::BlockSum* sum, uint8_t passes) {
  return m2t::guarded([&] {
    const int64_t n_blocks = sum->largest->numel();
    m2t::in_chunks((n_blocks + m2t::kBlocksPerChunk - 1) / m2t::kBlocksPerChunk, [&](int64_t chunk) {
      const int64_t first = chunk * m2t::kBlocksPerChunk;
      m2t::sum_blocks(*sum, passes, first, std::min(n_blocks, first + m2t::kBlocksPerChunk));
    });
  });
}
