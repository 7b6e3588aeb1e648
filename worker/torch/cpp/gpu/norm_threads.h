// Which elements and channels each thread of a block works on.
#ifndef M2T_NORM_THREADS_H
#define M2T_NORM_THREADS_H

#include "norm_elements.h"
#include "norm_launch.h"

namespace m2t::gpu {

struct Thread {
  int tile, slab, index;
};

// The elements of a thread that passes over an activation: W channels of every so many rows.
struct Walk {
  // The first channel, within the tile and within the activation.
  int in_tile, channel;
  long long begin, end, stride;

  M2T_DEVICE Walk(const Grid& grid, int n_slabs, const Thread& thread) {
    const int n_rows = kThreads / grid.lanes;
    in_tile = thread.index % grid.lanes * grid.width;
    channel = thread.tile * grid.lanes * grid.width + in_tile;
    begin = (static_cast<long long>(thread.slab) * n_rows + thread.index / grid.lanes) * grid.channels + channel;
    end = grid.rows * grid.channels;
    stride = static_cast<long long>(n_slabs) * n_rows * grid.channels;
  }

  // The last tile may have more lanes than channels.
  M2T_DEVICE bool is_idle(const Grid& grid) const { return channel >= grid.channels; }

  // Calls `use(at, values)` for each row in order, with the row's values in each of N activations.
  //
  // It loads several rows before it uses the first. The compiler would not, because a store may change what is loaded.
  template <typename T, int W, int kResidentBlocks, int N, typename Use>
  M2T_DEVICE void pass(const void* const (&activations)[N], Use use) const {
    constexpr int kRows = kLoadsInFlight / kResidentBlocks / N;
    long long at = begin;
    if constexpr (kRows > 1) {
      M2T_NO_UNROLL for (; at + (kRows - 1) * stride < end; at += kRows * stride) take<T, W, kRows>(activations, at, use);
    }
    M2T_NO_UNROLL for (; at < end; at += stride) take<T, W, 1>(activations, at, use);
  }

  template <typename T, int W, int kRows, int N, typename Use>
  M2T_DEVICE void take(const void* const (&activations)[N], long long at, Use use) const {
    Packed<T, W> rows[kRows][N];
    M2T_UNROLL for (int r = 0; r < kRows; ++r) {
      M2T_UNROLL for (int i = 0; i < N; ++i) rows[r][i] = load<T, W>(activations[i], at + r * stride);
    }
    M2T_UNROLL for (int r = 0; r < kRows; ++r) {
      Values<W> values[N];
      M2T_UNROLL for (int i = 0; i < N; ++i) values[i] = widened(rows[r][i]);
      use(at + r * stride, values);
    }
  }
};

// The place of a thread that adds up sums. The block is a table with a column for each channel of its tile.
struct Cell {
  int n_columns, column, row, channel;

  M2T_DEVICE Cell(const Grid& grid, const Thread& thread) {
    n_columns = grid.lanes * grid.width;
    column = thread.index % n_columns;
    row = thread.index / n_columns;
    channel = thread.tile * n_columns + column;
  }

  M2T_DEVICE bool is_idle(const Grid& grid) const { return channel >= grid.channels; }

  M2T_DEVICE float column_sum(const float* table, int n_rows) const {
    float sum = 0;
    for (int r = 0; r < n_rows; ++r) sum += table[r * n_columns + column];
    return sum;
  }
};

M2T_DEVICE long long index_of_sum(const Grid& grid, int slab, int sum, int channel) {
  return (2LL * slab + sum) * grid.channels + channel;
}

}  // namespace m2t::gpu

#endif
