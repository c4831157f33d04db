/* Uses the C library as MemCache and the engines do, below /kvtierd-fixed and /dev/shm. Prints each call that fails. */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/statvfs.h>
#include <sys/un.h>
#include <unistd.h>

#define FIXED "/kvtierd-fixed"
#define CHECK(condition) ((condition) ? 0 : printf("%s: %s\n", #condition, strerror(errno)))

/* What stat and lstat are in a program that was built for a glibc before 2.33. */
int old_stat(int version, const char *path, struct stat *status);
int old_lstat(int version, const char *path, struct stat *status);
#ifdef __x86_64__
enum { STAT_VERSION = 1 };
__asm__(".symver old_stat, __xstat@GLIBC_2.2.5\n.symver old_lstat, __lxstat@GLIBC_2.2.5");
#else
enum { STAT_VERSION = 0 };
__asm__(".symver old_stat, __xstat@GLIBC_2.17\n.symver old_lstat, __lxstat@GLIBC_2.17");
#endif

int main(void)
{
    struct stat status;
    struct statfs system;
    struct statvfs space;
    char text[PATH_MAX];
    volatile int unknown_flags = O_RDONLY; /* with _FORTIFY_SOURCE these call __open_2 */

    if (CHECK(mkdir(FIXED "/directory", 0700) == 0))
        return 1;
    CHECK(open(FIXED "/file", O_CREAT | O_WRONLY, 0600) >= 0);
    CHECK(stat(FIXED "/file", &status) == 0 && (status.st_mode & 0777) == 0600);
    CHECK(open("/" FIXED "//file", unknown_flags) >= 0);
    CHECK(openat(AT_FDCWD, FIXED "/file", unknown_flags) >= 0);
    CHECK(fopen(FIXED "/file", "r"));
    CHECK(opendir(FIXED));
    CHECK(truncate(FIXED "/file", 7) == 0);
    CHECK(chmod(FIXED "/file", 0640) == 0);
    CHECK(access(FIXED "/file", R_OK) == 0);
    CHECK(old_stat(STAT_VERSION, FIXED "/file", &status) == 0 && status.st_size == 7);
    CHECK(fstatat(AT_FDCWD, FIXED "/file", &status, 0) == 0);
    CHECK(statfs(FIXED, &system) == 0);
    CHECK(statvfs(FIXED, &space) == 0);
    CHECK(symlink("file", FIXED "/link") == 0);
    CHECK(lstat(FIXED "/link", &status) == 0 && S_ISLNK(status.st_mode));
    CHECK(old_lstat(STAT_VERSION, FIXED "/link", &status) == 0 && S_ISLNK(status.st_mode));
    CHECK(readlink(FIXED "/link", text, sizeof text) == 4);
    CHECK(realpath(FIXED "/link", text) && access(text, R_OK) == 0);
    CHECK(realpath(FIXED "/link", NULL));
    CHECK(link(FIXED "/file", FIXED "/second") == 0);
    CHECK(rename(FIXED "/second", FIXED "/kept") == 0);
    CHECK(unlink(FIXED "/link") == 0);
    CHECK(remove(FIXED "/file") == 0);
    CHECK(rmdir(FIXED "/directory") == 0);

    CHECK(shm_open("/kvtierd-object", O_CREAT | O_RDWR, 0600) >= 0);
    CHECK(access(FIXED "/kvtierd-object", R_OK) == 0); /* both rules lead to one directory */
    CHECK(shm_unlink("/kvtierd-object") == 0);

    struct sockaddr_un address = {AF_UNIX, FIXED "/socket"};
    int listener = socket(AF_UNIX, SOCK_STREAM, 0);
    CHECK(bind(listener, (struct sockaddr *)&address, sizeof address) == 0 && listen(listener, 1) == 0);
    CHECK(connect(socket(AF_UNIX, SOCK_STREAM, 0), (struct sockaddr *)&address, sizeof address) == 0);

    CHECK(access(FIXED "-neighbour", F_OK) != 0 && errno == ENOENT);
    memset(text, '/', sizeof text - 1);
    memcpy(text, FIXED, strlen(FIXED));
    text[sizeof text - 1] = '\0';
    CHECK(access(text, F_OK) != 0 && errno == ENAMETOOLONG);
    clearenv();
    CHECK(access(FIXED "/kept", F_OK) == 0);
    return 0;
}
