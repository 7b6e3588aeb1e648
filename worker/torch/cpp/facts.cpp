// The version of libtorch and the instruction set it uses.
#include "shim.h"

#include <ATen/Version.h>
#include <torch/version.h>

extern "C" {

// The caller frees both strings with free(3).
char* m2t_libtorch(char** release, char** instruction_set) {
  return m2t::guarded([&] {
    *release = strdup(TORCH_VERSION);
    *instruction_set = strdup(at::get_cpu_capability().c_str());
  });
}

// The caller frees the string with free(3).
char* m2t_libtorch_config(char** config) {
  return m2t::guarded([&] { *config = strdup(at::show_config().c_str()); });
}

}  // extern "C"
