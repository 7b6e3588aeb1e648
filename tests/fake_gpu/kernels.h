// m2t's own kernels, compiled for the host from the source that NVRTC gets.
#pragma once

#include <string>

#include "../../worker/torch/cpp/gpu/norm_launch.h"
#include "device.h"

namespace fake {

struct GridSize {
  int x, y;
};

struct Kernel {
  std::string element, name;
  size_t element_bytes;
  // Runs one block, its threads in this order within each phase.
  void (*run_block)(const m2t::gpu::Arguments& arguments, int tile, int slab, const std::vector<int>& threads);
  // A kernel of sums or of views has other arguments, and launches itself.
  void (*launch_itself)(const Kernel& kernel, GridSize grid, const void* arguments, Stream& stream) = nullptr;
};

// Returns null if there is none. blocks.cpp has this function alone, so that a build with sanitizers can replace it.
const Kernel* find_kernel(const std::string& element, const std::string& name);

const Kernel* find_sum_kernel(const std::string& name);
const Kernel* find_view_kernel(const std::string& element, const std::string& name);

std::vector<int> shuffled(int n);

// Whether the device's fault is `kind:BEGINNING`, and the kernel's name begins so.
bool has_fault(const Kernel& kernel, const std::string& kind);

void launch_kernel(const Kernel& kernel, int n_tiles, int n_slabs, m2t::gpu::Arguments arguments, Stream& stream);

}  // namespace fake
