#include "chunks.h"

#include <ATen/Parallel.h>
#include <ATen/TensorIterator.h>
#include <ATen/Version.h>
#include <ATen/ops/empty.h>

#include <string>

namespace m2t {

void in_chunks(int64_t n, c10::function_ref<void(int64_t)> body) {
  if (n < 2 || at::get_num_threads() == 1) {
    for (int64_t i = 0; i < n; ++i) body(i);
    return;
  }
  // TensorIterator runs the body on libtorch's threads; an OpenMP loop compiled here would bring a second
  // runtime. Only the addresses of `numbers` are used, as indices.
  at::Tensor numbers = at::empty({n}, at::kByte);
  auto iterator = at::TensorIteratorConfig().check_all_same_dtype(false).resize_outputs(false).declare_static_shape({n}).add_output(numbers).build();
  const char* first = static_cast<const char*>(numbers.data_ptr());
  iterator.for_each(
      [&](char** data, const int64_t* strides, int64_t count) {
        for (int64_t i = 0; i < count; ++i) body(data[0] + i * strides[0] - first);
      },
      1);
}

#ifdef M2T_X86
template <typename Table>
static const Table& of_libtorchs_set(const Table& (*plain)(), const Table& (*avx2)(), const Table& (*avx512)()) {
  static const Table& chosen = [&]() -> const Table& {
    const std::string set = at::get_cpu_capability();
    if (set.rfind("AVX512", 0) == 0 || set.rfind("AMX", 0) == 0) return avx512();
    return set.rfind("AVX2", 0) == 0 ? avx2() : plain();
  }();
  return chosen;
}

const Kernels& kernels() { return of_libtorchs_set(kernels_plain, kernels_avx2, kernels_avx512); }
const ConvKernels& convolutions() { return of_libtorchs_set(convolutions_plain, convolutions_avx2, convolutions_avx512); }
#else
const Kernels& kernels() { return kernels_plain(); }
const ConvKernels& convolutions() { return convolutions_plain(); }
#endif

}  // namespace m2t
