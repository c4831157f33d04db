/*
 * A preloaded library that gives MemCache's fixed paths another place, without any privilege.
 *
 * The variables EMULATED_PATH_0, EMULATED_PATH_1, ... each hold "FIXED=ACTUAL". A call of the C library
 * with the absolute path FIXED, or one below it, acts on the same place below ACTUAL. Relative paths,
 * static programs and direct system calls are not redirected: MemCache uses none for its fixed paths.
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

#include "delays.h"

/* ---- The rules --------------------------------------------------------------------------------- */

enum { MAX_RULES = 16, MAX_FIXED_BYTES = 128 };

static struct rule {
    char fixed[MAX_FIXED_BYTES];
    char actual[PATH_MAX];
} rules[MAX_RULES];
static int rule_count;

/* The rules are copied, because engines overwrite their environment to set the title of their process. */
static void copy_rules(void)
{
    while (rule_count < MAX_RULES) {
        char name[32];
        snprintf(name, sizeof name, "EMULATED_PATH_%d", rule_count);
        const char *value = getenv(name);
        const char *separator = value ? strchr(value, '=') : NULL;
        if (!separator)
            return;
        struct rule *rule = &rules[rule_count++];
        snprintf(rule->fixed, sizeof rule->fixed, "%.*s", (int)(separator - value), value);
        snprintf(rule->actual, sizeof rule->actual, "%s", separator + 1);
    }
}

/* Every call asks for this too, since another library's constructor may open a file before ours has run. */
__attribute__((constructor)) static void load_rules(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, copy_rules);
}

/* Returns what follows `directory` in `path`, or NULL if `path` is elsewhere. Repeated slashes count as one. */
static const char *below(const char *directory, const char *path)
{
    for (; *directory; directory++) {
        if (*path++ != *directory)
            return NULL;
        while (*directory == '/' && *path == '/')
            path++;
    }
    return *path == '\0' || *path == '/' ? path : NULL;
}

/* It has one byte more than the kernel takes: a path that does not fit is refused, never cut into another name. */
typedef char path_buffer[PATH_MAX + 1];

/* Returns `path` itself, or its actual place in `buffer`. */
static const char *redirect(const char *path, path_buffer buffer)
{
    if (!path || path[0] != '/')
        return path;
    load_rules();
    for (const struct rule *rule = rules; rule < rules + rule_count; rule++) {
        const char *rest = below(rule->fixed, path);
        /* The emulation's /dev/shm lies in the host's, and a path from realpath must not be redirected twice. */
        if (rest && !below(rule->actual, path))
            return snprintf(buffer, sizeof(path_buffer), "%s%s", rule->actual, rest) < 0 ? "" : buffer;
    }
    return path;
}

/* The buffer lives until the end of the enclosing block. */
#define ACTUAL(path) redirect(path, (path_buffer){""})

/* ---- Finding the C library's own functions ----------------------------------------------------- */

#if defined(__x86_64__)
#define FIRST_GLIBC "GLIBC_2.2.5"
#elif defined(__aarch64__)
#define FIRST_GLIBC "GLIBC_2.17"
#else
#error "MemCache exists for x86_64 and aarch64 only"
#endif

static void *find_next(void **cache, const char *name)
{
    void *function = __atomic_load_n(cache, __ATOMIC_RELAXED);
    if (function)
        return function;
    function = dlsym(RTLD_NEXT, name);
    /* Some versions of glibc keep the __xstat family for old programs only, and hide it from dlsym. */
    if (!function)
        function = dlvsym(RTLD_NEXT, name, FIRST_GLIBC);
    if (!function)
        function = dlvsym(RTLD_NEXT, name, "GLIBC_2.4");
    __atomic_store_n(cache, function, __ATOMIC_RELAXED);
    return function;
}

/*
 * Begins a function that is exported as `name`. In C it has another name, because the headers of different
 * glibc versions declare these functions in different ways: as macros, inline, or not at all.
 */
#define REPLACE(type, name, parameters)                                                \
    __attribute__((visibility("default"))) type our_##name parameters __asm__(#name); \
    type our_##name parameters

/* Returns the result of the function that ours hides, or `failure` where this glibc has no such function. */
#define RETURN_NEXT(name, arguments, failure)                        \
    static void *cache;                                              \
    __typeof__(our_##name) *next = find_next(&cache, #name);         \
    if (!next) {                                                     \
        errno = ENOSYS;                                              \
        return failure;                                              \
    }                                                                \
    return next arguments

#define WRAP(name, parameters, arguments) \
    REPLACE(int, name, parameters) { RETURN_NEXT(name, arguments, -1); }
#define WRAP_POINTER(name, parameters, arguments) \
    REPLACE(void *, name, parameters) { RETURN_NEXT(name, arguments, NULL); }
#define WRAP_WITH_64(name, parameters, arguments) \
    WRAP(name, parameters, arguments)             \
    WRAP(name##64, parameters, arguments)

/* ---- Opening ----------------------------------------------------------------------------------- */

static bool takes_mode(int flags)
{
    return (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE;
}

#define WRAP_OPEN(name, parameters, arguments)                      \
    REPLACE(int, name, parameters)                                  \
    {                                                               \
        va_list rest;                                               \
        va_start(rest, flags);                                      \
        mode_t mode = takes_mode(flags) ? va_arg(rest, mode_t) : 0; \
        va_end(rest);                                               \
        RETURN_NEXT(name, arguments, -1);                           \
    }

WRAP_OPEN(open, (const char *path, int flags, ...), (ACTUAL(path), flags, mode))
WRAP_OPEN(open64, (const char *path, int flags, ...), (ACTUAL(path), flags, mode))
WRAP_OPEN(openat, (int at, const char *path, int flags, ...), (at, ACTUAL(path), flags, mode))
WRAP_OPEN(openat64, (int at, const char *path, int flags, ...), (at, ACTUAL(path), flags, mode))
/* Programs that were built with _FORTIFY_SOURCE call these four. */
WRAP(__open_2, (const char *path, int flags), (ACTUAL(path), flags))
WRAP(__open64_2, (const char *path, int flags), (ACTUAL(path), flags))
WRAP(__openat_2, (int at, const char *path, int flags), (at, ACTUAL(path), flags))
WRAP(__openat64_2, (int at, const char *path, int flags), (at, ACTUAL(path), flags))
WRAP_WITH_64(creat, (const char *path, mode_t mode), (ACTUAL(path), mode))
WRAP_POINTER(fopen, (const char *path, const char *mode), (ACTUAL(path), mode))
WRAP_POINTER(fopen64, (const char *path, const char *mode), (ACTUAL(path), mode))
WRAP_POINTER(opendir, (const char *path), (ACTUAL(path)))
WRAP(chdir, (const char *path), (ACTUAL(path)))

/* ---- Asking ------------------------------------------------------------------------------------ */

WRAP_WITH_64(stat, (const char *path, void *status), (ACTUAL(path), status))
WRAP_WITH_64(lstat, (const char *path, void *status), (ACTUAL(path), status))
WRAP_WITH_64(fstatat, (int at, const char *path, void *status, int flags), (at, ACTUAL(path), status, flags))
/* Programs that were built for a glibc before 2.33, as MemCache's wheels are, call these three instead. */
WRAP_WITH_64(__xstat, (int version, const char *path, void *status), (version, ACTUAL(path), status))
WRAP_WITH_64(__lxstat, (int version, const char *path, void *status), (version, ACTUAL(path), status))
WRAP_WITH_64(__fxstatat, (int version, int at, const char *path, void *status, int flags),
             (version, at, ACTUAL(path), status, flags))
WRAP(statx, (int at, const char *path, int flags, unsigned mask, void *status), (at, ACTUAL(path), flags, mask, status))
WRAP_WITH_64(statfs, (const char *path, void *status), (ACTUAL(path), status))
WRAP_WITH_64(statvfs, (const char *path, void *status), (ACTUAL(path), status))
WRAP(access, (const char *path, int mode), (ACTUAL(path), mode))
WRAP(faccessat, (int at, const char *path, int mode, int flags), (at, ACTUAL(path), mode, flags))

/* jemalloc calls this while it initializes itself. dlsym may allocate memory, and would then wait for jemalloc. */
REPLACE(ssize_t, readlink, (const char *path, char *target, size_t size))
{
    return syscall(SYS_readlinkat, AT_FDCWD, ACTUAL(path), target, size);
}

WRAP_POINTER(__realpath_chk, (const char *path, char *resolved, size_t size), (ACTUAL(path), resolved, size))

/* On x86_64 glibc has two versions of realpath, and dlsym may find the old one, which cannot allocate its result. */
REPLACE(void *, realpath, (const char *path, char *resolved))
{
    return our___realpath_chk(path, resolved, PATH_MAX);
}

/* ---- Changing ---------------------------------------------------------------------------------- */

WRAP(mkdir, (const char *path, mode_t mode), (ACTUAL(path), mode))
WRAP(mkdirat, (int at, const char *path, mode_t mode), (at, ACTUAL(path), mode))
WRAP(rmdir, (const char *path), (ACTUAL(path)))
WRAP(remove, (const char *path), (ACTUAL(path)))
WRAP(unlink, (const char *path), (ACTUAL(path)))
WRAP(unlinkat, (int at, const char *path, int flags), (at, ACTUAL(path), flags))
WRAP(chmod, (const char *path, mode_t mode), (ACTUAL(path), mode))
WRAP(fchmodat, (int at, const char *path, mode_t mode, int flags), (at, ACTUAL(path), mode, flags))
WRAP(chown, (const char *path, uid_t user, gid_t group), (ACTUAL(path), user, group))
WRAP_WITH_64(truncate, (const char *path, off_t size), (ACTUAL(path), size))
WRAP(utimensat, (int at, const char *path, const void *times, int flags), (at, ACTUAL(path), times, flags))
WRAP(rename, (const char *from, const char *to), (ACTUAL(from), ACTUAL(to)))
WRAP(renameat, (int from_at, const char *from, int to_at, const char *to), (from_at, ACTUAL(from), to_at, ACTUAL(to)))
WRAP(renameat2, (int from_at, const char *from, int to_at, const char *to, unsigned flags),
     (from_at, ACTUAL(from), to_at, ACTUAL(to), flags))
WRAP(link, (const char *from, const char *to), (ACTUAL(from), ACTUAL(to)))
WRAP(linkat, (int from_at, const char *from, int to_at, const char *to, int flags),
     (from_at, ACTUAL(from), to_at, ACTUAL(to), flags))
WRAP(symlink, (const char *target, const char *path), (ACTUAL(target), ACTUAL(path)))

/* ---- POSIX shared memory: glibc opens its files in /dev/shm by calls that cannot be replaced ---- */

static bool shared_memory_path(const char *name, path_buffer path)
{
    name += strspn(name, "/");
    if (!*name || strchr(name, '/')) {
        errno = EINVAL;
        return false;
    }
    snprintf(path, sizeof(path_buffer), "/dev/shm/%s", name);
    return true;
}

REPLACE(int, shm_open, (const char *name, int flags, mode_t mode))
{
    path_buffer path;
    return shared_memory_path(name, path) ? our_open(path, flags | O_NOFOLLOW | O_CLOEXEC, mode) : -1;
}

REPLACE(int, shm_unlink, (const char *name))
{
    path_buffer path;
    return shared_memory_path(name, path) ? our_unlink(path) : -1;
}

/* ---- The pool's memory over host_shm: MemFabric sizes a file, and does not ask the driver ------- */

static bool is_pool_memory(int fd)
{
    char link[32];
    path_buffer path = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return our_readlink(link, path, PATH_MAX) > 0 && strstr(path, "/memfabric_hybrid_");
}

REPLACE(int, ftruncate, (int fd, off_t size))
{
    if (has_delays() && is_pool_memory(fd))
        take_time("allocate");
    RETURN_NEXT(ftruncate, (fd, size), -1);
}

/* ---- Unix sockets, such as those of the emulated network cards ---------------------------------- */

/* Points `address` and `size` at `storage` if the socket has another place. Fails if that path is too long. */
static bool redirect_socket(const struct sockaddr_un **address, socklen_t *size, struct sockaddr_un *storage)
{
    const size_t path_offset = offsetof(struct sockaddr_un, sun_path);
    const bool may_have_path = *address && *size > path_offset && *size <= sizeof *storage;
    if (!may_have_path || (*address)->sun_family != AF_UNIX)
        return true;
    char path[sizeof storage->sun_path + 1] = ""; /* the caller's need not end in a zero */
    memcpy(path, (*address)->sun_path, *size - path_offset);
    const char *actual = ACTUAL(path);
    if (actual == path)
        return true;
    if (strlen(actual) >= sizeof storage->sun_path) {
        errno = ENAMETOOLONG;
        return false;
    }
    strcpy(storage->sun_path, actual);
    *address = storage;
    *size = sizeof *storage;
    return true;
}

#define WRAP_SOCKET(name)                                                           \
    REPLACE(int, name, (int fd, const struct sockaddr_un *address, socklen_t size)) \
    {                                                                               \
        struct sockaddr_un storage = {.sun_family = AF_UNIX};                       \
        if (!redirect_socket(&address, &size, &storage))                            \
            return -1;                                                              \
        RETURN_NEXT(name, (fd, address, size), -1);                                 \
    }

WRAP_SOCKET(bind)
WRAP_SOCKET(connect)
