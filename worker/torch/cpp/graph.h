// What the shim assumes of libraries that are opened at run time.
#pragma once
#include <c10/util/Exception.h>
#include <dlfcn.h>

#include <string>

namespace m2t {

// Room for an at::cuda::CUDAGraph.
constexpr size_t kGraphBytes = 512;

// Returns a function of libtorch_cuda.so, or of a library that it needs.
template <typename Function>
Function* cuda_function(const std::string& name) {
  void* found = dlsym(RTLD_DEFAULT, name.c_str());
  TORCH_CHECK(found, "libtorch's CUDA libraries have no function ", name);
  return reinterpret_cast<Function*>(found);
}

}  // namespace m2t
