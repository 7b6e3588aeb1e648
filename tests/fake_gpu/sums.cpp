// Launches m2t's kernels for exact sums, as kernels.cpp and blocks.cpp do for the norms.
#include <type_traits>

#include "../../worker/torch/cpp/gpu/sum_kernels.cu"
#include "kernels.h"

namespace fake {
namespace {

using m2t::gpu::SumArguments;

// Replaces the device addresses by the host's, and returns the memory that the kernel uses.
std::vector<Access> map_memory(int n_blocks, SumArguments& a) {
  std::vector<Access> accesses;
  const auto map = [&](auto*& pointer, size_t n, bool writes) {
    if (!pointer) return;
    accesses.push_back({pointer, n * sizeof *pointer, writes});
    pointer = reinterpret_cast<std::decay_t<decltype(pointer)>>(mapped(pointer));
  };

  map(a.bounds, n_blocks + 1, false);
  const size_t n = a.bounds[n_blocks];
  map(a.part, n, false);
  map(a.largest, n_blocks, !a.total);
  map(a.total, a.is_paired ? n / 2 : n, !a.mean);
  map(a.mean, n, true);
  return accesses;
}

template <typename Shared>
void launch_sum(const Kernel& kernel, GridSize grid, const void* given, Stream& stream) {
  const int n_blocks = grid.x;
  SumArguments arguments = *static_cast<const SumArguments*>(given);
  const std::vector<Access> accesses = map_memory(n_blocks, arguments);
  launch(stream, kernel.name, accesses);
  int64_t n_bytes = 0;
  for (const Access& access : accesses) n_bytes += access.n_bytes;
  count(1, n_bytes);
  if (has_fault(kernel, "crash")) return fail(kLaunch);
  if (is_skipped(n_blocks * 2 * m2t::gpu::kPairs * sizeof(float))) return;

  const std::vector<int> threads = shuffled(m2t::gpu::kPairs);
  for (const int block : shuffled(n_blocks - has_fault(kernel, "wrong"))) {
    Shared shared;
    memset(static_cast<void*>(&shared), 0xff, sizeof shared);
    for (int phase = 0; phase < Shared::kPhases; ++phase) {
      for (const int thread : threads) shared.run(phase, arguments, block, thread);
    }
  }
}

#define OF_SUM(name, Shared) {"float", #name, 4, nullptr, launch_sum<Shared>},

}  // namespace

const Kernel* find_sum_kernel(const std::string& name) {
  static const auto& kernels = *new std::vector<Kernel>{M2T_SUM_KERNELS(OF_SUM)};
  for (const Kernel& kernel : kernels) {
    if (kernel.name == name) return &kernel;
  }
  return nullptr;
}

}  // namespace fake
