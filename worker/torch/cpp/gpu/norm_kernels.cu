// Batch normalisation with its addition and ReLU, on channels-last activations of a GPU.
//
//   forward    Moments ─► Normalise         by fixed statistics: Normalise alone
//   backward   GradientSums ─► InputGradient
//
// The first kernel of a pass leaves two sums per channel and slab. Each block of the second adds them up for its own
// channels, in a fixed order. So there are no atomics, and the bits repeat.
//
// NVRTC compiles this file for a GPU, and a C++ compiler for the tests. A kernel is a list of phases with a barrier
// between them, and its threads keep nothing from one phase to the next. The tests can therefore run a phase as a loop
// over the threads, in any order.
//
// NVRTC reads no files: src/norm/kernels.rs must list every header. This file has only the entry points.
#include "norm_backward.h"
#include "norm_forward.h"

// Calls `each(name, kernel)` for all kernels on elements of the type T. Their names are like moments_wide.
#define M2T_VARIANTS(each, T, name, Kernel)   \
  each(name##_narrow, m2t::gpu::Kernel<T, 1>) \
  each(name##_wide, m2t::gpu::Kernel<T, m2t::gpu::kWideBytes / sizeof(T)>)
#define M2T_NORM_KERNELS(each, T)                    \
  M2T_VARIANTS(each, T, moments, Moments)            \
  M2T_VARIANTS(each, T, normalise, Normalise)        \
  M2T_VARIANTS(each, T, gradient_sums, GradientSums) \
  M2T_VARIANTS(each, T, input_gradient, InputGradient)

#ifdef __CUDACC_RTC__
// The object of a kernel is its block's shared memory.
template <typename Kernel>
M2T_DEVICE void run_block(const m2t::gpu::Arguments& arguments) {
  __shared__ Kernel kernel;
  const m2t::gpu::Thread thread{static_cast<int>(blockIdx.x), static_cast<int>(blockIdx.y), static_cast<int>(threadIdx.x)};
  M2T_UNROLL for (int phase = 0; phase < Kernel::kPhases; ++phase) {
    if (phase > 0) __syncthreads();
    kernel.run(phase, arguments, thread);
  }
}

// A multiprocessor must hold kResidentBlocks at once. Two leave a thread 64 registers, and one leaves it 128.
#define M2T_ENTRY(name, ...)                                                                     \
  extern "C" __global__ void __launch_bounds__(m2t::gpu::kThreads, __VA_ARGS__::kResidentBlocks) \
      name(const m2t::gpu::Arguments arguments) {                                                \
    run_block<__VA_ARGS__>(arguments);                                                           \
  }
// The compiler's command line defines M2T_ELEMENT.
M2T_NORM_KERNELS(M2T_ENTRY, M2T_ELEMENT)
#endif
