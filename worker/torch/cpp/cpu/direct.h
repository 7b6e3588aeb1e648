// A convolution as a product of matrices: y[pixel][to] = windows[pixel][term] · weight[to][term]ᵀ, where the terms are the
// kernel's rows, its columns and the input's channels. The windows are gathered a few pixels at a time, in the cache.
#pragma once
#include "product.h"
#include "work.h"

namespace m2t {
namespace {
namespace direct {

// The blocks are sized for the L2 cache. This is the side of the block of a weight's gradient that an item sums up, and the
// pixels that it adds at a time.
constexpr int64_t kGradientSide = 256, kGradientPixels = 64;

// Returns the pixels of a block, if each has so many terms.
constexpr int64_t block_pixels(int64_t n_terms) { return n_terms > 1024 ? 48 : n_terms > 256 ? 96 : 192; }

struct Windows {
  ConvShape shape;
  int64_t out_height, out_width, n_pixels, n_terms;

  explicit Windows(const ConvShape& of)
      : shape(of), out_height(out_side(of.height, of)), out_width(out_side(of.width, of)),
        n_pixels(of.images * out_height * out_width), n_terms(of.kernel * of.kernel * of.from) {}

  bool are_input() const { return shape.kernel == 1 && shape.stride == 1; }

  // Calls visit(place in the input, place in the windows, n) for each run of these terms that lies within the input.
  // Before that, calls at_border(place in the windows) for a window that may have other terms.
  template <typename Visit, typename AtBorder>
  M2T_INLINE void each_run(Range pixels, Range terms, int64_t stride, const Visit& visit, const AtBorder& at_border) const {
    const int64_t kernel = shape.kernel, n_run = kernel * shape.from, n_line = shape.width * shape.from, step = shape.stride * shape.from;
    const int64_t first_row = terms.first / n_run, end_row = n_parts(terms.end(), n_run);
    // The windows of these columns have no padding at their sides.
    const int64_t first_inner = n_parts(kernel / 2, shape.stride), end_inner = n_parts(most(shape.width - kernel / 2, 0), shape.stride);
    int64_t image = pixels.first / (out_height * out_width), y = pixels.first / out_width % out_height, x = pixels.first % out_width;
    // Each round has one window at a side, or inner ones of one row.
    for (int64_t pixel = 0, n_alike; pixel < pixels.n; pixel += n_alike) {
      const bool is_inner = x >= first_inner && x < end_inner;
      const int64_t top = y * shape.stride - kernel / 2, left = x * step - kernel / 2 * shape.from;
      n_alike = is_inner ? least(end_inner - x, pixels.n - pixel) : 1;
      if (!is_inner || top < 0 || top + kernel > shape.height) {
        for (int64_t i = 0; i < n_alike; ++i) at_border((pixel + i) * stride);
      }
      for (int64_t row = most(first_row, -top); row < least(end_row, shape.height - top); ++row) {
        const int64_t first = most(most(0, -left), terms.first - row * n_run);
        const int64_t n = least(least(n_run, n_line - left), terms.end() - row * n_run) - first;
        const int64_t in_input = (image * shape.height + top + row) * n_line + left + first, in_windows = pixel * stride + row * n_run + first - terms.first;
        for (int64_t i = 0; i < n_alike; ++i) visit(in_input + i * step, in_windows + i * stride, n);
      }
      if ((x += n_alike) == out_width) x = 0, ++y;
      if (y == out_height) y = 0, ++image;
    }
  }

  template <typename T>
  void gather(const T* x, Range pixels, Range terms, T* windows, int64_t stride) const {
    each_run(pixels, terms, stride, [&](int64_t from, int64_t to, int64_t n) { copy(x + from, n, windows + to); },
             [&](int64_t window) { clear(windows + window, terms.n); });
  }

  template <typename T>
  void scatter(const T* windows, Range pixels, Range terms, int64_t stride, T* dx) const {
    each_run(pixels, terms, stride, [&](int64_t to, int64_t from, int64_t n) { add(windows + from, n, dx + to); }, [](int64_t) {});
  }
};

// A matrix of `n_terms` rows, cut into panels that each lie in one piece.
template <typename T>
struct Packed {
  Parts panels;
  int64_t n_terms;
  T* at;

  Packed(Team& team, int64_t n_terms, int64_t n_columns)
      : panels(n_columns, kPanel<T>, kPanel<T>), n_terms(n_terms), at(allocate<T>(team, panels.n * n_terms * kPanel<T>)) {}

  T* row(int64_t panel, int64_t term) const { return at + (panel * n_terms + term) * kPanel<T>; }

  Panel<T> operator[](int64_t panel) const { return {row(panel, 0), kPanel<T>}; }

  // `from` is [terms][columns].
  void fill(Team& team, const T* from) const {
    const Parts terms(n_terms, 32);
    each<T>(team, terms.n, 0, [&](int64_t part, T*) {
      for (int64_t panel = 0; panel < panels.n; ++panel) {
        for (int64_t term = terms[part].first; term < terms[part].end(); ++term) {
          for (int64_t c = 0; c < panels[panel].n; c += kLanes<T>) {
            store(row(panel, term) + c, Lanes<T>(panels[panel].n - c).load(from + term * panels.total + panels[panel].first + c));
          }
        }
      }
    });
  }

  // `from` is [columns][terms].
  void fill_transposed(Team& team, const T* from) const {
    each<T>(team, panels.n, 0, [&](int64_t panel, T*) {
      for (int64_t c = 0; c < panels[panel].n; c += kLanes<T>) {
        for (int64_t term = 0; term < n_terms; term += kLanes<T>) {
          Vector<T> rows[kLanes<T>];
          load_columns(from + (panels[panel].first + c) * n_terms + term, n_terms, panels[panel].n - c, n_terms - term, rows);
          for (int64_t lane = 0; lane < least(kLanes<T>, n_terms - term); ++lane) store(row(panel, term + lane) + c, rows[lane]);
        }
      }
    });
  }
};

// Multiplies the matrix that rows(pixels, scratch) returns by `right`. It may use `n_scratch` elements for each pixel.
template <typename T, typename Rows>
void multiply_pixels(Team& team, int64_t n_pixels, int64_t n_scratch, const Rows& rows, const Packed<T>& right, T* result, const T* bias = nullptr) {
  const Parts blocks(n_pixels, block_pixels(right.n_terms), kBlockRows);
  const Parts groups(right.panels.n, n_parts(right.panels.n, n_parts(kItems, blocks.n)));
  // An item has consecutive blocks, so that each can fetch the next one's memory.
  const Parts runs(blocks.n, blocks.n / (2 * kItems));
  const int64_t n_columns = right.panels.total;

  each<T>(team, runs.n * groups.n, blocks.size * n_scratch, [&](int64_t item, T* scratch) {
    const Range run = runs[item % runs.n], group = groups[item / runs.n];
    for (int64_t block = run.first; block < run.end(); ++block) {
      const Range pixels = blocks[block];
      const Factor<T> left = rows(pixels, scratch);
      const int64_t n_next = block + 1 < run.end() ? blocks[block + 1].n : 0;
      const int64_t n_products = n_parts(pixels.n, kBlockRows) * group.n * n_parts(right.n_terms, kDepth);
      Upcoming<T> next[] = {{left.at + pixels.n * left.row_stride, left.row_stride, left.at == scratch ? 0 : n_next, right.n_terms, n_products},
                            {result + pixels.end() * n_columns, n_columns, n_next, n_columns, n_products}};

      for (int64_t panel = group.first; panel < group.end(); ++panel) {
        const Range columns = right.panels[panel];
        T* const at = result + pixels.first * n_columns + columns.first;
        multiply<T>(left, right[panel], right.n_terms, {at, n_columns, pixels.n, columns.n, false, bias ? bias + columns.first : nullptr, next});
      }
    }
  });
}

template <typename T>
void forward(Team& team, const ConvShape& shape, const T* x, const T* weight, T* y) {
  const Windows windows(shape);
  const Packed<T> right(team, windows.n_terms, shape.to);
  right.fill_transposed(team, weight);
  const int64_t stride = windows.are_input() ? 0 : round_up(windows.n_terms, kLanes<T>);
  const auto rows = [&](Range pixels, T* scratch) -> Factor<T> {
    if (windows.are_input()) return {x + pixels.first * shape.from, shape.from, 1};
    windows.gather(x, pixels, {0, windows.n_terms}, scratch, stride);
    return {scratch, stride, 1};
  };
  multiply_pixels(team, windows.n_pixels, stride, rows, right, y);
}

template <typename T>
void input_gradient(Team& team, const ConvShape& shape, const T* dy, const T* weight, T* dx) {
  const Windows windows(shape);
  const Packed<T> right(team, shape.to, windows.n_terms);
  right.fill(team, weight);
  const auto rows = [&](Range pixels, T*) -> Factor<T> { return {dy + pixels.first * shape.to, shape.to, 1}; };
  if (windows.are_input()) return multiply_pixels(team, windows.n_pixels, 0, rows, right, dx);
  // Windows overlap, so an item has whole images.
  const int64_t n_out = windows.out_height * windows.out_width, n_in = shape.height * shape.width * shape.from;
  const int64_t n_rows = block_pixels(shape.to);
  const Parts images(shape.images, least(n_rows / n_out, n_parts(shape.images, 4)));
  each<T>(team, images.n, n_rows * kPanel<T>, [&](int64_t item, T* scratch) {
    clear(dx + images[item].first * n_in, images[item].n * n_in);
    const Parts blocks(images[item].n * n_out, n_rows, kBlockRows);
    for (int64_t block = 0; block < blocks.n; ++block) {
      const Range pixels{images[item].first * n_out + blocks[block].first, blocks[block].n};
      for (int64_t panel = 0; panel < right.panels.n; ++panel) {
        multiply<T>(rows(pixels, nullptr), right[panel], shape.to, {scratch, kPanel<T>, pixels.n, right.panels[panel].n, false});
        windows.scatter(scratch, pixels, right.panels[panel], kPanel<T>, dx);
      }
    }
  });
}

// Whether rows of this length would crowd into a few sets of the L1 cache.
template <typename T>
constexpr bool is_crowding(int64_t n) {
  return n * sizeof(T) % 512 == 0;
}

// dweight[to][term] = Σ dy[pixel][to]·windows[pixel][term]. An item has a block of it and a slab of pixels.
template <typename T>
void weight_gradient(Team& team, const ConvShape& shape, const T* x, const T* dy, T* dweight) {
  const Windows windows(shape);
  const Parts rows(shape.to, kGradientSide, kBlockRows), columns(windows.n_terms, kGradientSide, kPanel<T>);
  const int64_t n_blocks = rows.n * columns.n;
  const Parts slabs(windows.n_pixels, most(n_parts(windows.n_pixels, n_parts(kItems, n_blocks)), 256));
  const SlabSums<T> sums(team, slabs.n, dweight, shape.to * windows.n_terms);
  // One more vector than a power of two keeps the rows in different sets of the cache.
  const int64_t stride = columns.size + kLanes<T>, dy_stride = round_up(rows.size, 2 * kLanes<T>) + kLanes<T>;
  each<T>(team, slabs.n * n_blocks, kGradientPixels * (stride + dy_stride), [&](int64_t item, T* scratch) {
    const Range slab = slabs[item / n_blocks], to = rows[item % n_blocks / columns.n], terms = columns[item % columns.n];
    T* const block = sums[item / n_blocks] + to.first * windows.n_terms + terms.first;
    T* const of_dy = scratch + kGradientPixels * stride;
    // The lanes beyond the last term are read, and must not be slow denormal numbers.
    clear(scratch, kGradientPixels * stride);
    for (int64_t first = slab.first; first < slab.end(); first += kGradientPixels) {
      const Range pixels{first, least(kGradientPixels, slab.end() - first)};
      // A panel's last vector may reach into the next pixels.
      const bool has_next = (windows.n_pixels - pixels.end()) * shape.from >= kLanes<T>;
      const bool reads_input = windows.are_input() && has_next && !is_crowding<T>(shape.from);
      if (!reads_input) windows.gather(x, pixels, terms, scratch, stride);
      const Panel<T> right = reads_input ? Panel<T>{x + first * shape.from + terms.first, shape.from} : Panel<T>{scratch, stride};
      Factor<T> left{dy + first * shape.to + to.first, 1, shape.to};
      if (is_crowding<T>(shape.to)) {
        for (int64_t pixel = 0; pixel < pixels.n; ++pixel) copy(left.at + pixel * shape.to, to.n, of_dy + pixel * dy_stride);
        left = {of_dy, 1, dy_stride};
      }

      const int64_t n_next = least(kGradientPixels, slab.end() - pixels.end()), n_products = n_parts(to.n, kBlockRows) * n_parts(terms.n, kPanel<T>);
      Upcoming<T> next[] = {{dy + pixels.end() * shape.to + to.first, shape.to, n_next, to.n, n_products},
                            {x + pixels.end() * shape.from + terms.first, shape.from, windows.are_input() ? n_next : 0, terms.n, n_products}};
      for (int64_t c = 0; c < terms.n; c += kPanel<T>) {
        const Result<T> part{block + c, windows.n_terms, to.n, least(kPanel<T>, terms.n - c), first > slab.first, nullptr, next};
        multiply<T>(left, {right.at + c, right.stride}, pixels.n, part);
      }
    }
  });
  sums.add_up();
}

}  // namespace direct
}  // namespace
}  // namespace m2t
