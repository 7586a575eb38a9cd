/*
 * File descriptors and their readiness. Linux keeps the data, but no call may block there. A thread
 * asks without waiting, and asks again once another one has changed the file.
 */
#include "world.h"
#include <limits.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/uio.h>

struct file files[MAX_FILES];

struct file *file_of(int descriptor) {
    static struct file none;
    if (descriptor >= MAX_FILES) fail("too many open files");
    return descriptor < 0 ? memset(&none, 0, sizeof none) : &files[descriptor];
}

int opened(int descriptor, struct file file) {
    *file_of(descriptor) = file;
    return descriptor;
}

EXPORT int eventfd(unsigned count, int flags) {
    return opened(REAL(eventfd)(count, flags), (struct file){EVENT});
}

EXPORT int epoll_create1(int flags) {
    if (world->last_epoll + 1 == MAX_EPOLLS) fail("too many epoll instances");
    return opened(REAL(epoll_create1)(flags), (struct file){INSTANCE, ++world->last_epoll});
}

EXPORT int pipe2(int ends[2], int flags) {
    if (REAL(pipe2)(ends, flags)) return -1;
    *file_of(ends[0]) = *file_of(ends[1]) = (struct file){PIPE};
    return 0;
}

EXPORT int fcntl(int descriptor, int command, ...) {
    va_list more;
    va_start(more, command);
    int result = REAL(fcntl)(descriptor, command, va_arg(more, long));
    va_end(more);
    return command == F_DUPFD_CLOEXEC ? opened(result, *file_of(descriptor)) : result;
}

EXPORT int close(int descriptor) {
    struct file *file = file_of(descriptor);
    if (file->kind == CONNECTION) wake_peer(file);
    if (file->kind == PIPE || file->kind == SOCKET) wake_pollers();
    *file = (struct file){OTHER};
    return REAL(close)(descriptor);
}

EXPORT int epoll_ctl(int instance, int operation, int descriptor, struct epoll_event *event) {
    struct file *file = file_of(descriptor);
    if (operation != EPOLL_CTL_DEL) {
        file->epoll = file_of(instance)->epoll;
        if (file->kind == CONNECTION) {
            world->endpoints[file->port][file->is_server].epoll = file->epoll;
        }
        wake(EPOLL, file->epoll, MAX_THREADS);
    }
    return REAL(epoll_ctl)(instance, operation, descriptor, event);
}

static int64_t deadline_in_ms(int timeout) {
    return timeout < 0 ? NEVER : timeout == 0 ? 0 : deadline_in(timeout * MILLISECOND);
}

EXPORT int epoll_wait(int instance, struct epoll_event *events, int most, int timeout) {
    int64_t deadline = deadline_in_ms(timeout);
    /* A busy runtime blocks nowhere else. */
    if (timeout == 0) sleep_until(0);
    for (;;) {
        /* tokio's events are edge-triggered, so each comes once. */
        bool *is_drained = &world->is_drained[file_of(instance)->epoll];
        int count = *is_drained ? 0 : REAL(epoll_wait)(instance, events, most, 0);
        *is_drained = count >= 0 && count < most;
        if (count != 0 || world->now >= deadline) return count;
        block(EPOLL, file_of(instance)->epoll, deadline);
    }
}

EXPORT int poll(struct pollfd *descriptors, nfds_t length, int timeout) {
    for (int64_t deadline = deadline_in_ms(timeout);; block(ANY_FILE, 0, deadline)) {
        int count = REAL(poll)(descriptors, length, 0);
        if (count != 0 || world->now >= deadline) return count;
    }
}

/* Returns false at once if the file is non-blocking. */
bool await_ready(int descriptor, short events) {
    if (REAL(fcntl)(descriptor, F_GETFL) & O_NONBLOCK) return false;
    return poll(&(struct pollfd){descriptor, events, 0}, 1, -1) > 0;
}

EXPORT ssize_t read(int descriptor, void *bytes, size_t count) {
    if (file_of(descriptor)->kind >= SOCKET) return recv(descriptor, bytes, count, 0);
    if (file_of(descriptor)->kind == PIPE) {
        await_ready(descriptor, POLLIN);
        wake_pollers();
    }
    return REAL(read)(descriptor, bytes, count);
}

ssize_t write_file(int descriptor, const void *bytes, size_t count) {
    struct file *file = file_of(descriptor);
    if (file->kind >= SOCKET) return send(descriptor, bytes, count, 0);
    if (file->kind == EVENT) wake(EPOLL, file->epoll, MAX_THREADS);
    if (file->kind == PIPE) {
        if (await_ready(descriptor, POLLOUT) && count > PIPE_BUF) count = PIPE_BUF;
        wake_pollers();
    }
    return REAL(write)(descriptor, bytes, count);
}

EXPORT ssize_t write(int descriptor, const void *bytes, size_t count) {
    return write_file(descriptor, bytes, count);
}

EXPORT ssize_t writev(int descriptor, const struct iovec *parts, int count) {
    if (file_of(descriptor)->kind < SOCKET) return REAL(writev)(descriptor, parts, count);
    struct msghdr message = {.msg_iov = (struct iovec *)parts, .msg_iovlen = count};
    return sendmsg(descriptor, &message, 0);
}
