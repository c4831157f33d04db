/* What the kernel module adds to open(), for every process of the guest and its image (/etc/ld.so.preload).
 *
 * The cards are character devices of a number that no driver has. Opening one ends with ENXIO only when mounts, modes
 * and the device cgroup have all allowed it; then driver.py decides. /proc/uda comes from driver.py too.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/un.h>
#include <unistd.h>

#define CARDS_MAJOR 60
#define PATH_BYTES 256

/* Sends one line to driver.py and returns the number that it answers; -1 when it is not there. */
int ask_driver(const char *verb, int number)
{
    struct sockaddr_un address = {AF_UNIX, "/usr/local/Ascend/driver/lib64/driver.sock"};
    char answer[32] = "";
    int channel = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    int answered = connect(channel, (struct sockaddr *)&address, sizeof address) == 0
        && dprintf(channel, "[\"%s\", %d]\n", verb, number) > 0 && read(channel, answer, sizeof answer - 1) > 0;
    close(channel);
    return answered ? atoi(answer) : -1;
}

/* /proc/uda is /run/uda, written anew at each look. */
static const char *located(const char *path, char *buffer)
{
    if (path == NULL || strncmp(path, "/proc/uda", 9) != 0) {
        return path;
    }
    ask_driver("write_proc", 0);
    snprintf(buffer, PATH_BYTES, "/run%s", path + 5);
    return buffer;
}

static int open_at(int directory, const char *path, int flags, mode_t mode)
{
    char buffer[PATH_BYTES];
    struct stat file;
    int opened = syscall(SYS_openat, directory, located(path, buffer), flags, mode);
    if (opened >= 0 || errno != ENXIO) {
        return opened;
    }
    if (fstatat(directory, path, &file, 0) != 0 || major(file.st_rdev) != CARDS_MAJOR) {
        errno = ENXIO;
        return -1;
    }
    int refusal = ask_driver("open", minor(file.st_rdev));
    if (refusal != 0) {
        errno = refusal > 0 ? refusal : ENXIO;
        return -1;
    }
    return syscall(SYS_openat, AT_FDCWD, "/dev/null", flags, mode);
}

int open(const char *path, int flags, ...)
{
    va_list rest;
    va_start(rest, flags);
    mode_t mode = va_arg(rest, mode_t);
    va_end(rest);
    return open_at(AT_FDCWD, path, flags, mode);
}

int open64(const char *path, int flags, ...) __attribute__((alias("open")));

int stat64(const char *path, struct stat64 *file)
{
    char buffer[PATH_BYTES];
    return fstatat64(AT_FDCWD, located(path, buffer), file, 0);
}
