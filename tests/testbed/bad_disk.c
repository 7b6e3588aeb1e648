/* Preloaded into a program, gives it a bad disk below the folder BAD_DISK. The file BAD_DISK_FAULT says what is wrong,
   and the disk is good while there is no such file:

   full        nothing more can be written: ENOSPC
   failing     nothing can be read or written: EIO
   read-only   EROFS
   slow MS     each fsync takes this long
   unsynced    folders cannot be synced: EINVAL, as CIFS says */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define ORIGINAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

enum access { READ, WRITE, SYNC, REMOVE };

/* Reads the fault with plain system calls, because the functions below would call themselves. */
static void fault(char *text, size_t size) {
    const char *control = getenv("BAD_DISK_FAULT");
    long fd = control ? syscall(SYS_openat, AT_FDCWD, control, O_RDONLY | O_CLOEXEC, 0) : -1;
    long n = fd < 0 ? 0 : syscall(SYS_read, fd, text, size - 1);
    text[n < 0 ? 0 : n] = 0;
    if (fd >= 0) syscall(SYS_close, fd);
}

static int is_below(const char *path) {
    const char *folder = getenv("BAD_DISK");
    size_t n = folder ? strlen(folder) : 0;
    return n && strncmp(path, folder, n) == 0 && (path[n] == 0 || path[n] == '/');
}

/* Returns whether the access fails, and sets errno. */
static int fails(const char *path, enum access access, int is_folder) {
    char text[32] = "";
    if (!is_below(path)) return 0;
    fault(text, sizeof text);
    errno = 0;
    if (!strncmp(text, "full", 4) && access == WRITE) errno = ENOSPC;
    if (!strncmp(text, "failing", 7)) errno = EIO;
    if (!strncmp(text, "read-only", 9) && access != READ) errno = EROFS;
    if (!strncmp(text, "unsynced", 8) && access == SYNC && is_folder) errno = EINVAL;
    if (!strncmp(text, "slow", 4) && access == SYNC) usleep(1000 * atoi(text + 4));
    return errno != 0;
}

static int fd_fails(int fd, enum access access) {
    char link[64], path[PATH_MAX];
    struct stat found;
    int before = errno;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t n = readlink(link, path, sizeof path - 1);
    if (n < 0) return errno = before, 0;
    path[n] = 0;
    int is_folder = access == SYNC && fstat(fd, &found) == 0 && S_ISDIR(found.st_mode);
    if (fails(path, access, is_folder)) return 1;
    errno = before;
    return 0;
}

#define OPEN(name)                                                                                                    \
    int name(const char *path, int flags, ...) {                                                                      \
        va_list rest;                                                                                                 \
        va_start(rest, flags);                                                                                        \
        mode_t mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(rest, mode_t) : 0;                                       \
        va_end(rest);                                                                                                 \
        int creates = flags & O_CREAT && access(path, F_OK) != 0;                                                     \
        int writes = creates || (flags & O_ACCMODE) != O_RDONLY;                                                      \
        /* A full disk lets files be opened that exist. */                                                            \
        if (fails(path, creates ? WRITE : writes ? REMOVE : READ, 0)) return -1;                                      \
        return ORIGINAL(name)(path, flags, mode);                                                                     \
    }
OPEN(open)
OPEN(open64)

#define FOR_FD(result, name, access, parameters, arguments)                                                           \
    result name parameters {                                                                                          \
        return fd_fails(fd, access) ? -1 : ORIGINAL(name) arguments;                                                  \
    }
FOR_FD(ssize_t, write, WRITE, (int fd, const void *bytes, size_t n), (fd, bytes, n))
FOR_FD(ssize_t, writev, WRITE, (int fd, const struct iovec *parts, int n), (fd, parts, n))
FOR_FD(ssize_t, pwrite, WRITE, (int fd, const void *bytes, size_t n, off_t at), (fd, bytes, n, at))
FOR_FD(ssize_t, pwrite64, WRITE, (int fd, const void *bytes, size_t n, off64_t at), (fd, bytes, n, at))
FOR_FD(ssize_t, read, READ, (int fd, void *bytes, size_t n), (fd, bytes, n))
FOR_FD(ssize_t, pread, READ, (int fd, void *bytes, size_t n, off_t at), (fd, bytes, n, at))
FOR_FD(ssize_t, pread64, READ, (int fd, void *bytes, size_t n, off64_t at), (fd, bytes, n, at))
FOR_FD(int, fsync, SYNC, (int fd), (fd))
FOR_FD(int, fdatasync, SYNC, (int fd), (fd))

int mkdir(const char *path, mode_t mode) { return fails(path, WRITE, 1) ? -1 : ORIGINAL(mkdir)(path, mode); }
int rename(const char *from, const char *to) { return fails(to, REMOVE, 0) ? -1 : ORIGINAL(rename)(from, to); }
int unlink(const char *path) { return fails(path, REMOVE, 0) ? -1 : ORIGINAL(unlink)(path); }
