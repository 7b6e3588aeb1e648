// Two sums per channel, added in a fixed order: first over the threads of a slab, then over the slabs.
#ifndef M2T_NORM_SUMS_H
#define M2T_NORM_SUMS_H

#include "norm_threads.h"

namespace m2t::gpu {

// The shared memory of a kernel that makes sums.
template <int W>
struct ThreadSums {
  float table[2][kThreads * W];

  M2T_DEVICE void put(const Thread& thread, const Values<W>& first, const Values<W>& second) {
    M2T_UNROLL for (int k = 0; k < W; ++k) {
      table[kFirst][thread.index * W + k] = first[k];
      table[kSecond][thread.index * W + k] = second[k];
    }
  }

  // A phase: writes the sums of the block's slab.
  M2T_DEVICE void write(const Arguments& a, const Thread& thread) const {
    const Cell cell(a.grid, thread);
    if (cell.row > kSecond || cell.is_idle(a.grid)) return;
    a.sums[index_of_sum(a.grid, thread.slab, cell.row, cell.channel)] = cell.column_sum(table[cell.row], kThreads / a.grid.lanes);
  }
};

// The part of shared memory in which a block adds up the sums of all slabs.
struct SlabSums {
  float table[2][kThreads];

  // A phase: each row of threads adds some of the slabs.
  M2T_DEVICE void read(const Arguments& a, const Thread& thread) {
    const Cell cell(a.grid, thread);
    if (!a.sums || cell.is_idle(a.grid)) return;
    float first = 0, second = 0;
    for (int slab = cell.row; slab < a.grid.n_slabs; slab += kThreads / cell.n_columns) {
      first += a.sums[index_of_sum(a.grid, slab, kFirst, cell.channel)];
      second += a.sums[index_of_sum(a.grid, slab, kSecond, cell.channel)];
    }
    table[kFirst][thread.index] = first;
    table[kSecond][thread.index] = second;
  }

  M2T_DEVICE float total(const Grid& grid, const Cell& cell, Sum sum) const {
    const int n_rows = kThreads / cell.n_columns;
    return cell.column_sum(table[sum], grid.n_slabs < n_rows ? grid.n_slabs : n_rows);
  }
};

}  // namespace m2t::gpu

#endif
