// The functions of NVRTC that m2t and libtorch call. m2t's kernels are compiled into the stand-in, so a program only names them.
#include <cstring>

#include "device.h"

namespace {

constexpr int kCompilationFailed = 6;

struct Program {
  std::string log, image;
};

int size_of(const std::string& text, size_t* size) {
  *size = text.size() + 1;
  return 0;
}

int copy_of(const std::string& text, char* to) {
  strcpy(to, text.c_str());
  return 0;
}

}  // namespace

ENTRY const char* nvrtcGetErrorString(int) { return "NVRTC_ERROR_COMPILATION"; }
ENTRY int nvrtcGetProgramLogSize(Program* program, size_t* size) { return size_of(program->log, size); }
ENTRY int nvrtcGetProgramLog(Program* program, char* log) { return copy_of(program->log, log); }
ENTRY int nvrtcGetCUBINSize(Program* program, size_t* size) { return size_of(program->image, size); }
ENTRY int nvrtcGetCUBIN(Program* program, char* image) { return copy_of(program->image, image); }

ENTRY int nvrtcVersion(int* major, int* minor) {
  *major = 13;
  return fake::answer(minor, 0);
}

ENTRY int nvrtcCreateProgram(Program** program, const char*, const char*, int, const char* const*, const char* const*) {
  *program = new Program;
  return 0;
}

ENTRY int nvrtcCompileProgram(Program* program, int n_options, const char* const* options) {
  const std::string definition = "-DM2T_ELEMENT=";
  for (int i = 0; i < n_options; ++i) {
    if (std::string(options[i]).rfind(definition, 0) == 0) program->image = options[i] + definition.size();
  }
  if (program->image.empty() || fake::injected(fake::selected()) != "no-compiler") return 0;
  program->log = "norm_kernels.cu(1): error: the stand-in refuses this source\n";
  return kCompilationFailed;
}

ENTRY int nvrtcDestroyProgram(Program** program) {
  delete *program;
  return 0;
}
