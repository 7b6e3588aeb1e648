// Launches m2t's own kernels: checks and counts their memory, and runs their blocks and threads in a new order each time.
#include "kernels.h"

#include <algorithm>
#include <numeric>
#include <random>

namespace fake {
namespace {

// Replaces the device addresses by the host's, and returns the memory that the kernel uses.
std::vector<Access> map_memory(const Kernel& kernel, m2t::gpu::Arguments& a) {
  const auto is = [&](const char* name) { return kernel.name.rfind(name, 0) == 0; };
  const bool is_moments = is("moments"), is_normalise = is("normalise"), is_sums = is("gradient_sums");
  const size_t activation = a.grid.rows * a.grid.channels * kernel.element_bytes, vector = a.grid.channels * sizeof(float);
  std::vector<Access> accesses;
  // A kernel gets null for what it has no business with.
  const auto map = [&](auto*& pointer, bool is_used, size_t n_bytes, bool writes) {
    if (pointer && is_used) accesses.push_back({pointer, n_bytes, writes});
    pointer = is_used ? static_cast<std::decay_t<decltype(pointer)>>(static_cast<void*>(mapped(pointer))) : nullptr;
  };
  const bool is_backward = !is_moments && !is_normalise, is_input = is_backward && !is_sums;
  map(a.x, true, activation, false);
  map(a.residual, is_normalise, activation, false);
  map(a.y, !is_moments, activation, is_normalise);
  map(a.dy, is_backward, activation, false);
  map(a.dy_of_fork, is_backward, activation, false);
  map(a.dx, is_input, activation, true);
  map(a.dresidual, is_sums, activation, true);
  for (auto* read : {&a.weight, &a.bias, &a.base_mean, &a.base_variance}) map(*read, is_normalise, vector, false);
  for (auto* written : {&a.batch_mean, &a.batch_variance, &a.running_mean, &a.running_variance}) map(*written, is_normalise, vector, true);
  for (auto* written : {&a.dweight, &a.dbias}) map(*written, is_input, vector, true);
  map(a.centre, !is_backward, vector, is_moments);
  map(a.sums, true, 2 * a.grid.n_slabs * vector, is_moments || is_sums);
  map(a.used, !is_moments, m2t::gpu::kUsedRows * vector, is_normalise);
  return accesses;
}

}  // namespace

std::vector<int> shuffled(int n) {
  thread_local std::mt19937 random;
  std::vector<int> order(n);
  std::iota(order.begin(), order.end(), 0);
  std::shuffle(order.begin(), order.end(), random);
  return order;
}

bool has_fault(const Kernel& kernel, const std::string& kind) {
  const std::string fault = injected(selected());
  return fault.rfind(kind + ":", 0) == 0 && kernel.name.rfind(fault.substr(kind.size() + 1), 0) == 0;
}

void launch_kernel(const Kernel& kernel, int n_tiles, int n_slabs, m2t::gpu::Arguments arguments, Stream& stream) {
  const std::vector<Access> accesses = map_memory(kernel, arguments);
  launch(stream, kernel.name, accesses);
  int64_t n_bytes = 0;
  for (const Access& access : accesses) n_bytes += access.n_bytes;
  count(1, n_bytes);
  if (has_fault(kernel, "slow")) modelled_time() += 1000000;
  if (has_fault(kernel, "crash")) return fail(kLaunch);
  if (is_dry()) return;

  // A wrong kernel misses the last row.
  if (has_fault(kernel, "wrong") && arguments.grid.rows > 2) --arguments.grid.rows;
  const std::vector<int> threads = shuffled(m2t::gpu::kThreads);
  for (const int block : shuffled(n_tiles * n_slabs)) kernel.run_block(arguments, block % n_tiles, block / n_tiles, threads);
}

}  // namespace fake
