// Runs the blocks of m2t's own kernels: each phase as a loop over the threads.
#include <memory>

#include "../../worker/torch/cpp/gpu/norm_kernels.cu"
#include "kernels.h"

namespace fake {
namespace {

template <typename Shared>
void run_block(const m2t::gpu::Arguments& arguments, int tile, int slab, const std::vector<int>& threads) {
  const std::unique_ptr<Shared> shared(new Shared);
  // Shared memory begins as NaN.
  memset(static_cast<void*>(shared.get()), 0xff, sizeof(Shared));
  for (int phase = 0; phase < Shared::kPhases; ++phase) {
    for (const int thread : threads) shared->run(phase, arguments, {tile, slab, thread});
  }
}

#define OF_FLOAT(name, ...) {"float", #name, 4, run_block<__VA_ARGS__>},
#define OF_BFLOAT16(name, ...) {"m2t::gpu::BFloat16", #name, 2, run_block<__VA_ARGS__>},
#define OF_FLOAT16(name, ...) {"m2t::gpu::Float16", #name, 2, run_block<__VA_ARGS__>},

}  // namespace

const Kernel* find_kernel(const std::string& element, const std::string& name) {
  static const auto& kernels = *new std::vector<Kernel>{
      M2T_NORM_KERNELS(OF_FLOAT, float) M2T_NORM_KERNELS(OF_BFLOAT16, m2t::gpu::BFloat16) M2T_NORM_KERNELS(OF_FLOAT16, m2t::gpu::Float16)};
  for (const Kernel& kernel : kernels) {
    if (kernel.element == element && kernel.name == name) return &kernel;
  }
  return nullptr;
}

}  // namespace fake
