// The product of any matrix and a panel: a matrix whose rows are a few vectors.
#pragma once
#include "vectors.h"

namespace m2t {
namespace {

// A block of the result fills 24 of 32 registers, or 12 of 16.
constexpr int kBlockRows = 6;
constexpr int kPanelVectors = kRegisters == 32 ? 4 : 2;
template <typename T>
constexpr int64_t kPanel = kPanelVectors * kLanes<T>;

// Terms that are summed in a register. So many rows of a panel stay in the cache, and short sums round less.
constexpr int64_t kDepth = 256;

// Element (row, term) is at[row·row_stride + term·term_stride].
template <typename T>
struct Factor {
  const T* at;
  int64_t row_stride, term_stride;
};

// Its rows can be read in whole vectors.
template <typename T>
struct Panel {
  const T* at;
  int64_t stride;
};

// A part of a matrix that later products need. The `n_blocks` blocks before them each fetch a few of its lines into the L2 cache.
template <typename T>
struct Upcoming {
  const T* row;
  int64_t stride, n_rows, n_columns, n_blocks, column = 0;
  static constexpr int64_t kLine = 64 / sizeof(T);
  int64_t lines_per_block = n_parts(n_rows * n_parts(n_columns, kLine), n_blocks);

  M2T_INLINE void fetch_some() {
    for (int64_t line = 0; line < lines_per_block && n_rows > 0; ++line) {
      __builtin_prefetch(row + column, 0, 2);
      if ((column += kLine) >= n_columns) column = 0, row += stride, --n_rows;
    }
  }
};

template <typename T>
struct Result {
  T* at;
  int64_t stride, n_rows, n_columns;
  // Whether the product is added to what is there.
  bool adds;
  // Unless it is null, a value for each column with which the sums begin.
  const T* bias = nullptr;
  // Null, or two matrices.
  Upcoming<T>* upcoming = nullptr;
};

// Fetches a line from `ahead` on with each term.
template <typename T, int kRows, int kVectors>
M2T_INLINE void multiply_block(Factor<T> a, Panel<T> b, int64_t n_terms, Result<T> c, const char* ahead) {
  Vector<T> sums[kRows][kVectors] = {};
  if (c.bias) {
    M2T_UNROLL for (int v = 0; v < kVectors; ++v) {
      const Vector<T> bias = Lanes<T>(c.n_columns - v * kLanes<T>).load(c.bias + v * kLanes<T>);
      M2T_UNROLL for (int r = 0; r < kRows; ++r) sums[r][v] = bias;
    }
  }
  const T* rows[kRows];
  M2T_UNROLL for (int r = 0; r < kRows; ++r) rows[r] = a.at + least(r, c.n_rows - 1) * a.row_stride;
  M2T_UNROLL for (int r = 0; r < kRows; ++r) {
    M2T_UNROLL for (int v = 0; v < kVectors; v += 64 / kVectorBytes) __builtin_prefetch(c.at + r * c.stride + v * kLanes<T>, 1);
  }
  for (int64_t at = 0; n_terms > 0; --n_terms, at += a.term_stride, b.at += b.stride, ahead += kVectorBytes) {
    __builtin_prefetch(ahead, 0, 2);
    Vector<T> right[kVectors];
    M2T_UNROLL for (int v = 0; v < kVectors; ++v) right[v] = load(b.at + v * kLanes<T>);
    M2T_UNROLL for (int r = 0; r < kRows; ++r) {
      const Vector<T> left = broadcast(rows[r][at]);
      M2T_UNROLL for (int v = 0; v < kVectors; ++v) sums[r][v] = multiply_add(left, right[v], sums[r][v]);
    }
  }
  const Lanes<T> last(c.n_columns - (kVectors - 1) * kLanes<T>);
  M2T_UNROLL for (int r = 0; r < kRows; ++r) {
    if (r >= c.n_rows) break;
    T* to = c.at + r * c.stride;
    M2T_UNROLL for (int v = 0; v + 1 < kVectors; ++v, to += kLanes<T>) store(to, c.adds ? load(to) + sums[r][v] : sums[r][v]);
    last.store(to, c.adds ? last.load(to) + sums[r][kVectors - 1] : sums[r][kVectors - 1]);
  }
}

template <typename T, int kVectors>
__attribute__((noinline)) void multiply_as(Factor<T> a, Panel<T> b, int64_t n_terms, Result<T> c) {
  for (int64_t term = 0; term < n_terms; term += kDepth, c.adds = true, c.bias = nullptr) {
    const int64_t n = least(kDepth, n_terms - term);
    const Panel<T> some{b.at + term * b.stride, b.stride};
    // What follows these rows of the panel is usually needed next. The first blocks each fetch a part of it.
    const char* next = reinterpret_cast<const char*>(some.at + n * b.stride);
    for (int64_t row = 0, block = 0; row < c.n_rows; ++block) {
      const int64_t n_left = c.n_rows - row;
      const Factor<T> rows{a.at + row * a.row_stride + term * a.term_stride, a.row_stride, a.term_stride};
      const Result<T> to{c.at + row * c.stride, c.stride, n_left, c.n_columns, c.adds, c.bias};
      const char* ahead = next + least(block, kPanelVectors - 1) * n * kVectorBytes;
      for (int i = 0; c.upcoming && i < 2; ++i) c.upcoming[i].fetch_some();
      // Two short blocks waste less than a whole one and a remainder.
      if (n_left <= 4 || n_left == 7 || n_left == 8) {
        multiply_block<T, 4, kVectors>(rows, some, n, to, ahead);
        row += 4;
      } else {
        multiply_block<T, kBlockRows, kVectors>(rows, some, n, to, ahead);
        row += kBlockRows;
      }
    }
  }
}

// The result has at most kPanel columns. The bits of one of its rows do not depend on the others.
template <typename T, int kVectors = kPanelVectors>
M2T_INLINE void multiply(Factor<T> a, Panel<T> b, int64_t n_terms, Result<T> c) {
  if constexpr (kVectors > 1) {
    if (c.n_columns <= (kVectors - 1) * kLanes<T>) return multiply<T, kVectors - 1>(a, b, n_terms, c);
  }
  multiply_as<T, kVectors>(a, b, n_terms, c);
}

}  // namespace
}  // namespace m2t
