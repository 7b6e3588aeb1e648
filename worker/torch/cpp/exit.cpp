// Ends a process without libtorch's static destructors. They unregister thousands of operators one by one, which takes
// half as long as loading libtorch.
#include <unistd.h>

#include <cstdio>
#include <cstdlib>

namespace {

// Exit handlers run in reverse order, and a program's constructors follow those of its libraries.
__attribute__((constructor)) void skip_static_destructors() {
  const auto leave = [](int code, void*) {
    fflush(nullptr);
    _exit(code);
  };
  on_exit(leave, nullptr);
}

}  // namespace
