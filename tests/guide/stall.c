/* Preloaded into the MetaService: it takes up no call and sends nothing while the file STALL_FILE exists.
 * For each call or answer that it holds, it appends a byte to that file.
 * SIGSTOP is not used because it interrupts system calls, after which the MetaService can drop a connection. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

static void wait_while_stalled(void)
{
    int saved_errno = errno;
    int file = open(STALL_FILE, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (file >= 0) {
        write(file, ".", 1);
        close(file);
    }
    while (access(STALL_FILE, F_OK) == 0)
        usleep(5000);
    errno = saved_errno;
}

int epoll_wait(int fd, struct epoll_event *events, int max_events, int timeout_ms)
{
    int count = epoll_pwait(fd, events, max_events, timeout_ms, NULL);
    if (count > 0)
        wait_while_stalled();
    return count;
}

ssize_t send(int fd, const void *data, size_t size, int flags)
{
    wait_while_stalled();
    return sendto(fd, data, size, flags, NULL, 0);
}
