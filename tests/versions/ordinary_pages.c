/* Preloaded for MemCache 1.0.0, which insists on hugepages: it gets ordinary pages, and the host reserves none. */
#define _GNU_SOURCE
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

void *mmap(void *address, size_t size, int protection, int flags, int fd, off_t offset)
{
    return (void *)syscall(SYS_mmap, address, size, protection, flags & ~MAP_HUGETLB, fd, offset);
}
