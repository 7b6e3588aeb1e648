// Makes augmented views of decoded images on a GPU, with the bits of the loader. One launch handles all views of a size.
//
//   Crop        a tile of a view    resizes, covers the hole, jitters up to the contrast, and sums the luma
//   AlongRows   some whole rows     jitters from the contrast on, and blurs the rows
//   Finish      some whole columns  blurs the columns, turns grey, mirrors, solarises and normalises
//
// Blocks blur whole lines, so no radius needs a margin. As in norm_kernels.cu, a kernel is a list of phases with a barrier
// between them, so that the tests can run it on the host.
#include "view_pixels.h"

namespace m2t::gpu {

// src/views.rs has these too.
constexpr int kViewThreads = 512;
constexpr int kTile = 32;
// The pixels of a block's lines.
constexpr int kLinePixels = 4096;
// The weights of a triangle that a block keeps.
constexpr int kKeptTaps = 64;

constexpr int kWarp = 32;
constexpr int kJitters = 4;

// As `Row` in src/views.rs.
struct ViewRow {
  // The crop's first pixel, of three bytes.
  const unsigned char* pixels;
  unsigned row_bytes;
  int width, height;
  unsigned blur_inner, blur_outer;
  float amounts[kJitters];
  unsigned short hole_left, hole_top, hole_width, hole_height;
  Jitter jitters[kJitters];
  // The place of the contrast among the jitters; kJitters without one.
  unsigned char contrast, blur_radius;
  // The view is mirrored first, and then transposed.
  bool is_grey, is_solarised, mirrors_x, mirrors_y, is_transposed;
  // Whether a triangle may have more than kKeptTaps.
  bool is_far;

  M2T_DEVICE BoxFilter blur() const { return {blur_radius, blur_inner, blur_outer}; }
};

// As `Arguments` in src/views.rs.
struct ViewArguments {
  // [views]
  const ViewRow* rows;
  // [views, side, side]
  unsigned* canvas;
  // [views, tiles]
  unsigned* luma_sums;
  // [views, side, side, 3]
  void* views;
  float mean[3], per_level[3];
  int side;
  // A block has 2 to this power of lines.
  int line_bits;

  M2T_DEVICE int n_tiles_per_side() const { return (side + kTile - 1) / kTile; }
  M2T_DEVICE long long first_pixel(int view) const { return static_cast<long long>(view) * side * side; }
};

struct ViewThread {
  int view, block, index;
};

// The views whose triangles have too many weights to keep have a kernel of their own, because computing a weight takes registers.
template <bool kIsFar>
struct Crop {
  static constexpr int kPhases = 5;
  // Those of the tile's columns, and then those of its rows.
  Triangle triangles[2 * kTile];
  unsigned weights[kIsFar ? 1 : kKeptTaps][2 * kTile];
  unsigned lumas[kViewThreads];

  M2T_DEVICE void run(int phase, const ViewArguments& a, const ViewThread& thread) {
    const ViewRow& row = a.rows[thread.view];
    if (row.is_far != kIsFar) return;

    const int n_per_side = a.n_tiles_per_side(), index = thread.index;
    const int left = thread.block % n_per_side * kTile, top = thread.block / n_per_side * kTile;

    if (phase == 0 && index < 2 * kTile) {
      const int pixel = index < kTile ? left + index : top + index - kTile;
      triangles[index].place(least(pixel, a.side - 1), index < kTile ? row.width : row.height, a.side);
    } else if (phase == 1 && !kIsFar) {
      const int which = index % (2 * kTile), n = triangles[which].n;
      M2T_NO_UNROLL for (int tap = index / (2 * kTile); tap < n; tap += kViewThreads / (2 * kTile)) {
        weights[tap][which] = triangles[which].weight(tap);
      }
    } else if (phase == 2) {
      lumas[index] = paint(a, thread, left, top);
    } else if (phase == 3 && index < kWarp) {
      unsigned sum = 0;
      for (int i = index; i < kViewThreads; i += kWarp) sum += lumas[i];
      lumas[index] = sum;
    } else if (phase == 4 && index == 0) {
      unsigned sum = 0;
      for (int i = 0; i < kWarp; ++i) sum += lumas[i];
      a.luma_sums[static_cast<long long>(thread.view) * n_per_side * n_per_side + thread.block] = sum;
    }
  }

  // Writes a thread's pixels of the tile, and returns the sum of their lumas.
  M2T_DEVICE unsigned paint(const ViewArguments& a, const ViewThread& thread, int left, int top) const {
    const ViewRow& row = a.rows[thread.view];
    const int x = left + thread.index % kTile, bottom = x < a.side ? least(top + kTile, a.side) : 0;
    unsigned luma = 0;
    M2T_NO_UNROLL for (int y = top + thread.index / kTile; y < bottom; y += kViewThreads / kTile) {
      Pixel pixel = is_in_hole(row, x, y) ? mean_colour(a) : resized(row, a.side, x - left, kTile + y - top);
      M2T_NO_UNROLL for (int i = 0; i < row.contrast; ++i) pixel = jittered(pixel, row.jitters[i], row.amounts[i], 0);
      a.canvas[a.first_pixel(thread.view) + y * a.side + x] = pixel.word();
      luma += pixel.luma();
    }
    return luma;
  }

  M2T_DEVICE static bool is_in_hole(const ViewRow& row, int x, int y) {
    return static_cast<unsigned>(x - row.hole_left) < row.hole_width && static_cast<unsigned>(y - row.hole_top) < row.hole_height;
  }

  M2T_DEVICE static Pixel mean_colour(const ViewArguments& a) {
    return {to_level(roundf(a.mean[0])), to_level(roundf(a.mean[1])), to_level(roundf(a.mean[2]))};
  }

  // Resizes one axis after the other, and rounds in between. Their order is Pillow's.
  M2T_DEVICE Pixel resized(const ViewRow& row, int side, int across, int down) const {
    const bool are_rows_first = row.height > side && row.height - side > 2LL * (row.width - side);
    const int inner = are_rows_first ? down : across, outer = are_rows_first ? across : down;
    const unsigned inner_step = are_rows_first ? row.row_bytes : 3, outer_step = are_rows_first ? 3 : row.row_bytes;
    const unsigned char* corner = row.pixels + static_cast<long long>(triangles[down].first) * row.row_bytes + 3LL * triangles[across].first;

    return weighted(outer, corner, outer_step, [&](const unsigned char* line) {
      return weighted(inner, line, inner_step, [](const unsigned char* at) { return Pixel{at[0], at[1], at[2]}; });
    });
  }

  template <typename Read>
  M2T_DEVICE Pixel weighted(int which, const unsigned char* at, unsigned step, Read read) const {
    const int n = triangles[which].n;
    PixelSum sum;
    M2T_NO_UNROLL for (int tap = 0; tap < n; ++tap, at += step) {
      const unsigned weight = kIsFar ? triangles[which].weight(tap) : weights[tap][which];
      sum.add(read(at), weight);
    }
    return sum.rounded();
  }
};

// The lines of a block before and after a pass of the blur.
struct Lines {
  unsigned words[2][kLinePixels];
};

struct AlongRows {
  static constexpr int kPhases = 6;
  Lines lines;
  unsigned long long luma_sums[kWarp];
  unsigned mean;

  M2T_DEVICE void run(int phase, const ViewArguments& a, const ViewThread& thread) {
    const ViewRow& row = a.rows[thread.view];
    if (phase < 2) return row.contrast < kJitters ? find_mean(phase, a, thread) : void();

    const BoxFilter blur = row.blur();
    const int n_lanes = kViewThreads >> a.line_bits, line = (thread.index << a.line_bits) / kViewThreads;
    const int y = (thread.block << a.line_bits) + line, start = line * a.side;
    const bool has_work = blur.inner > 0 || (phase == 2 && row.contrast < kJitters);
    if (y >= a.side || !has_work) return;

    unsigned* canvas = a.canvas + a.first_pixel(thread.view) + y * a.side;
    unsigned* to = phase == 5 || blur.inner == 0 ? canvas : lines.words[phase % 2] + start;
    M2T_NO_UNROLL for (int x = thread.index & (n_lanes - 1); x < a.side; x += n_lanes) {
      to[x] = phase == 2 ? after_contrast(row, canvas[x]) : blur.at(lines.words[1 - phase % 2] + start, 1, a.side, x);
    }
  }

  M2T_DEVICE void find_mean(int phase, const ViewArguments& a, const ViewThread& thread) {
    unsigned long long sum = 0;
    if (phase == 0 && thread.index < kWarp) {
      const int n_tiles = a.n_tiles_per_side() * a.n_tiles_per_side();
      for (int i = thread.index; i < n_tiles; i += kWarp) sum += a.luma_sums[static_cast<long long>(thread.view) * n_tiles + i];
      luma_sums[thread.index] = sum;
    } else if (phase == 1 && thread.index == 0) {
      const unsigned n_pixels = a.side * a.side;
      for (int i = 0; i < kWarp; ++i) sum += luma_sums[i];
      mean = (2 * sum + n_pixels) / (2 * n_pixels);
    }
  }

  M2T_DEVICE unsigned after_contrast(const ViewRow& row, unsigned word) const {
    Pixel pixel = Pixel::of(word);
    M2T_NO_UNROLL for (int i = row.contrast; i < kJitters; ++i) pixel = jittered(pixel, row.jitters[i], row.amounts[i], mean);
    return pixel.word();
  }
};

template <typename T>
struct Finish {
  static constexpr int kPhases = 4;
  Lines lines;

  M2T_DEVICE void run(int phase, const ViewArguments& a, const ViewThread& thread) {
    const ViewRow row = a.rows[thread.view];
    const BoxFilter blur = row.blur();
    const int n_lines = 1 << a.line_bits, line = thread.index & (n_lines - 1), x = (thread.block << a.line_bits) + line;
    if (x >= a.side || (phase > 0 && blur.inner == 0)) return;

    const unsigned* canvas = a.canvas + a.first_pixel(thread.view) + x;
    T* view = static_cast<T*>(a.views) + 3 * a.first_pixel(thread.view);
    M2T_NO_UNROLL for (int y = thread.index >> a.line_bits; y < a.side; y += kViewThreads >> a.line_bits) {
      const unsigned word = phase == 0 ? canvas[y * a.side] : blur.at(lines.words[1 - phase % 2] + line, n_lines, a.side, y);
      if (phase == 3 || blur.inner == 0) write(a, row, Pixel::of(word), view + 3 * place(row, a.side, x, y));
      else lines.words[phase % 2][y * n_lines + line] = word;
    }
  }

  M2T_DEVICE static int place(const ViewRow& row, int side, int x, int y) {
    if (row.mirrors_x) x = side - 1 - x;
    if (row.mirrors_y) y = side - 1 - y;
    return row.is_transposed ? x * side + y : y * side + x;
  }

  M2T_DEVICE static void write(const ViewArguments& a, const ViewRow& row, Pixel pixel, T* to) {
    const unsigned levels[3] = {pixel.r, pixel.g, pixel.b}, luma = pixel.luma();
    M2T_UNROLL for (int channel = 0; channel < 3; ++channel) {
      unsigned level = row.is_grey ? luma : levels[channel];
      if (row.is_solarised && level >= 128) level = 255 - level;
      round_into(to[channel], times(static_cast<float>(level) - a.mean[channel], a.per_level[channel]));
    }
  }
};

}  // namespace m2t::gpu

#define M2T_VIEW_KERNELS(each, T)            \
  each(view_crop, m2t::gpu::Crop<false>)     \
  each(view_crop_far, m2t::gpu::Crop<true>)  \
  each(view_along_rows, m2t::gpu::AlongRows) \
  each(view_finish, m2t::gpu::Finish<T>)

#ifdef __CUDACC_RTC__
// The object of a kernel is its block's shared memory. The blocks of a view are neighbours, so they share its image in the cache.
#define M2T_ENTRY(name, Kernel)                                                                                                  \
  extern "C" __global__ void __launch_bounds__(m2t::gpu::kViewThreads) name(const m2t::gpu::ViewArguments arguments) {           \
    __shared__ Kernel kernel;                                                                                                    \
    const m2t::gpu::ViewThread thread{static_cast<int>(blockIdx.y), static_cast<int>(blockIdx.x), static_cast<int>(threadIdx.x)}; \
    M2T_UNROLL for (int phase = 0; phase < Kernel::kPhases; ++phase) {                                                           \
      if (phase > 0) __syncthreads();                                                                                            \
      kernel.run(phase, arguments, thread);                                                                                      \
    }                                                                                                                            \
  }
// The compiler's command line defines M2T_ELEMENT.
M2T_VIEW_KERNELS(M2T_ENTRY, M2T_ELEMENT)
#endif
