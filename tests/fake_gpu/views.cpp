// Launches m2t's kernels for views, as sums.cpp does for the sums.
#include "../../worker/torch/cpp/gpu/view_kernels.cu"
#include "kernels.h"

namespace fake {
namespace {

using m2t::gpu::ViewArguments;
using m2t::gpu::ViewRow;

// Replaces the device addresses by the host's, also in a copy of the rows, and returns the memory that the kernel uses.
std::vector<Access> map_memory(const Kernel& kernel, size_t n_views, ViewArguments& a, std::vector<ViewRow>& rows) {
  const bool is_crop = kernel.name.rfind("view_crop", 0) == 0, is_finish = kernel.name == "view_finish";
  const size_t n_pixels = a.first_pixel(n_views), n_tiles = n_views * a.n_tiles_per_side() * a.n_tiles_per_side();
  std::vector<Access> accesses;
  // A kernel gets null for what it has no business with.
  const auto map = [&](auto*& pointer, bool is_used, size_t n_bytes, bool writes) {
    if (is_used) accesses.push_back({pointer, n_bytes, writes});
    pointer = is_used ? static_cast<std::decay_t<decltype(pointer)>>(static_cast<void*>(mapped(pointer))) : nullptr;
  };

  map(a.rows, true, n_views * sizeof(ViewRow), false);
  map(a.canvas, true, n_pixels * sizeof *a.canvas, !is_finish);
  map(a.luma_sums, !is_finish, n_tiles * sizeof *a.luma_sums, is_crop);
  map(a.views, is_finish, 3 * n_pixels * kernel.element_bytes, true);

  rows.assign(a.rows, a.rows + n_views);
  a.rows = rows.data();
  for (ViewRow& row : rows) map(row.pixels, is_crop, size_t{row.row_bytes} * (row.height - 1) + 3 * row.width, false);
  return accesses;
}

template <typename Shared>
void launch_views(const Kernel& kernel, GridSize grid, const void* given, Stream& stream) {
  ViewArguments arguments = *static_cast<const ViewArguments*>(given);
  std::vector<ViewRow> rows;
  const std::vector<Access> accesses = map_memory(kernel, grid.y, arguments, rows);
  launch(stream, kernel.name, accesses);
  int64_t n_bytes = 0;
  for (const Access& access : accesses) n_bytes += access.n_bytes;
  count(1, n_bytes);
  if (has_fault(kernel, "crash")) return fail(kLaunch);
  if (is_skipped(3 * arguments.first_pixel(grid.y) * sizeof(float))) return;

  const std::vector<int> threads = shuffled(m2t::gpu::kViewThreads);
  const int n_blocks = grid.x - has_fault(kernel, "wrong");
  for (const int block : shuffled(n_blocks * grid.y)) {
    Shared shared;
    memset(static_cast<void*>(&shared), 0xff, sizeof shared);
    for (int phase = 0; phase < Shared::kPhases; ++phase) {
      for (const int thread : threads) shared.run(phase, arguments, {block / n_blocks, block % n_blocks, thread});
    }
  }
}

template <typename T>
const Kernel* find_among(const char* element, const std::string& name) {
#define OF_VIEWS(name, Shared) {element, #name, sizeof(T), nullptr, launch_views<Shared>},
  static const auto& kernels = *new std::vector<Kernel>{M2T_VIEW_KERNELS(OF_VIEWS, T)};
  for (const Kernel& kernel : kernels) {
    if (kernel.name == name) return &kernel;
  }
  return nullptr;
}

}  // namespace

const Kernel* find_view_kernel(const std::string& element, const std::string& name) {
  if (element == "m2t::gpu::BFloat16") return find_among<m2t::gpu::BFloat16>("m2t::gpu::BFloat16", name);
  if (element == "m2t::gpu::Float16") return find_among<m2t::gpu::Float16>("m2t::gpu::Float16", name);
  return find_among<float>("float", name);
}

}  // namespace fake
