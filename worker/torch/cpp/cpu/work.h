// How a convolution shares out its work. The shares follow from the shape alone.
#pragma once
#include "../convolutions.h"
#include "vectors.h"

namespace m2t {
namespace {

// Work is cut into at least about so many items where it can be, so that all threads have some.
constexpr int64_t kItems = 16;

constexpr int64_t out_side(int64_t side, const ConvShape& shape) { return (side - 1) / shape.stride + 1; }

struct Range {
  int64_t first, n;

  int64_t end() const { return first + n; }
};

// Cuts `total` things into `n` parts of about one size. All but the last are multiples of `unit`.
struct Parts {
  int64_t total, size, n;

  Parts(int64_t total, int64_t largest, int64_t unit = 1)
      : total(total), size(round_up(n_parts(total, n_parts(total, most(largest, unit))), unit)), n(n_parts(total, size)) {}

  Range operator[](int64_t part) const { return {part * size, least(size, total - part * size)}; }
};

// Calls body(item, scratch) for each item, with `n_scratch` elements of its own.
template <typename T, typename Body>
void each(Team& team, int64_t n_items, int64_t n_scratch, const Body& body) {
  const Team::Body call = [](const void* context, int64_t item, void* scratch) {
    (*static_cast<const Body*>(context))(item, static_cast<T*>(scratch));
  };
  team.each(n_items, n_scratch * sizeof(T), call, &body);
}

template <typename T>
T* allocate(Team& team, int64_t n) {
  return static_cast<T*>(team.allocate(n * sizeof(T)));
}

// A weight's gradient as a sum over slabs of the batch, which different threads compute.
template <typename T>
class SlabSums {
 public:
  SlabSums(Team& team, int64_t n_slabs, T* total, int64_t n)
      : team_(team), n_slabs_(n_slabs), n_(n), total_(total), others_(allocate<T>(team, (n_slabs - 1) * n)) {}

  T* operator[](int64_t slab) const { return slab == 0 ? total_ : others_ + (slab - 1) * n_; }

  void add_up() const {
    const Parts pieces(n_, 4096, kLanes<T>);
    each<T>(team_, n_slabs_ > 1 ? pieces.n : 0, 0, [&](int64_t piece, T*) {
      const Range own = pieces[piece];
      for (int64_t slab = 1; slab < n_slabs_; ++slab) add((*this)[slab] + own.first, own.n, total_ + own.first);
    });
  }

 private:
  Team& team_;
  int64_t n_slabs_, n_;
  T *total_, *others_;
};

}  // namespace
}  // namespace m2t
