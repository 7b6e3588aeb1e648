/* Preloaded into a trainer, makes it wait for each image. The trials mostly wait for systemd or Slurm, and their runs would
   otherwise keep all cores busy meanwhile. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdarg.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#define MICROSECONDS_PER_IMAGE 240000

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(rest, mode_t) : 0;
    va_end(rest);

    extern char *program_invocation_short_name;
    if (strstr(path, ".jpg") && !strcmp(program_invocation_short_name, "m2t-trainer")) usleep(MICROSECONDS_PER_IMAGE);
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
