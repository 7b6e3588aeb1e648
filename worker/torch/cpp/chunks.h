// Parallel loops on libtorch's threads, and the kernels for the instruction set that libtorch uses.
#pragma once
#include <ATen/Parallel.h>
#include <ATen/core/Tensor.h>
#include <ATen/ops/empty.h>
#include <c10/util/FunctionRef.h>

#include <atomic>
#include <vector>

#include "convolutions.h"
#include "kernels.h"

namespace m2t {

// Calls body(i) for each i below n, on libtorch's threads.
void in_chunks(int64_t n, c10::function_ref<void(int64_t)> body);

const Kernels& kernels();
const ConvKernels& convolutions();

// Elements per chunk. Fixed, so that the number of threads changes no bit of a result.
constexpr int64_t kChunk = 1 << 18;

template <typename Body>
void in_pieces(int64_t n, Body body) {
  in_chunks((n + kChunk - 1) / kChunk, [&](int64_t i) {
    const int64_t start = i * kChunk;
    body(start, n - start < kChunk ? n - start : kChunk);
  });
}

// libtorch's threads. Each takes the next item when it is free, so that a slow core holds nobody up.
class Threads final : public Team {
 public:
  void each(int64_t n_items, int64_t n_bytes, Body body, const void* context) override {
    const int64_t n_threads = std::min<int64_t>(n_items, at::get_num_threads()), share = (n_bytes + 63) / 64 * 64;
    const at::Tensor scratch = at::empty({n_threads * share}, at::kByte);
    std::atomic<int64_t> next = 0;
    in_chunks(n_threads, [&](int64_t thread) {
      for (int64_t item = next++; item < n_items; item = next++) body(context, item, static_cast<char*>(scratch.data_ptr()) + thread * share);
    });
  }

  void* allocate(int64_t n_bytes) override { return held_.emplace_back(at::empty({n_bytes}, at::kByte)).data_ptr(); }

 private:
  std::vector<at::Tensor> held_;
};

}  // namespace m2t
