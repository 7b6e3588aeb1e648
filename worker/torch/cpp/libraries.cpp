// `PROGRAM __libraries` lists the files that the program is loaded from, each with its size and the time of its last
// change, and exits before libtorch initialises. That takes a thirtieth of the time of any other answer, so callers use
// the list to tell whether an earlier answer still holds.
#include <link.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstdio>
#include <cstring>

namespace {

int list_library(dl_phdr_info* library, size_t, void*) {
  // The program itself has no name, and the kernel's vDSO has no file.
  const char* path = *library->dlpi_name ? library->dlpi_name : "/proc/self/exe";
  if (strncmp(path, "linux-vdso", strlen("linux-vdso")) == 0) return 0;
  struct stat file;
  if (stat(path, &file) != 0) return 1;
  const timespec& changed = file.st_ctim;
  return dprintf(STDOUT_FILENO, "%s %ld %ld.%09ld\n", path, file.st_size, changed.tv_sec, changed.tv_nsec) < 0;
}

void list_libraries_if_asked(int n_arguments, char** arguments, char**) {
  if (n_arguments == 2 && strcmp(arguments[1], "__libraries") == 0) _exit(dl_iterate_phdr(list_library, nullptr));
}

// The dynamic linker calls the functions of this section before the constructors of any library.
__attribute__((used, section(".preinit_array"))) void (*before_libraries)(int, char**, char**) = list_libraries_if_asked;

}  // namespace
