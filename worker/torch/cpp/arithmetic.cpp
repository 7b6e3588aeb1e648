// Numerical settings of libtorch on a GPU.
//
// These are libtorch's older setters, because they keep its old and new flags consistent. The newer setters
// leave the old flags unchanged, and libtorch fails once the two disagree.
#include "shim.h"

#include <ATen/Context.h>

extern "C" {

// Only convolutions may use TF32, as in PyTorch. cuDNN either keeps to deterministic algorithms, or tries all and takes the fastest.
char* m2t_arithmetic(uint8_t deterministic, uint8_t tf32) {
  return m2t::guarded([&] {
    auto& context = at::globalContext();
    context.setAllowTF32CuBLAS(false);
    context.setAllowTF32CuDNN(tf32);
    context.setDeterministicCuDNN(deterministic);
    context.setBenchmarkCuDNN(!deterministic);
    TORCH_CHECK(!context.allowTF32CuBLAS() && context.allowTF32CuDNN() == (tf32 != 0), "TF32 cannot be set");

    // The flag also selects other operators on CPUs, on whose rounding stored runs rely.
    context.setDeterministicAlgorithms(deterministic && at::hasCUDA(), /*warn_only=*/false);
    context.setDeterministicFillUninitializedMemory(false);

    // cuDNN's attention has no deterministic mode, so no verified step could check it. Later releases of PyTorch also avoid it for a
    // single query, as in a ViT's last block (pytorch/pytorch#194927).
    context.setSDPUseCuDNN(false);
  });
}

// Products of matrices are nearly all the work of a vision transformer.
char* m2t_tf32_products(uint8_t tf32) {
  return m2t::guarded([&] { at::globalContext().setAllowTF32CuBLAS(tf32); });
}

}  // extern "C"
