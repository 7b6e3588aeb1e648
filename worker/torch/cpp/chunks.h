// Parallel loops on libtorch's threads, and the kernels for the instruction set that libtorch uses.
#pragma once
#include <ATen/core/Tensor.h>
#include <c10/util/FunctionRef.h>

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

}  // namespace m2t
