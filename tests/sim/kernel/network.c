/*
 * TCP over Unix sockets, which have no timers: bytes arrive within the call that sends them. An
 * IPv4 address becomes an abstract name of this simulation, so no packet reaches a real network.
 * Delays and faults come from the proxies of the harness.
 */
#include "world.h"
#include <netdb.h>
#include <netinet/in.h>

enum { FIRST_FREE_PORT = 10000, BUFFER_BYTES = 100000 };

struct __attribute__((packed)) name {
    sa_family_t family;
    char prefix[4];
    pid_t simulation;
    in_addr_t host;
    in_port_t port;
};

static struct name name_of(in_addr_t host, in_port_t port) {
    return (struct name){AF_UNIX, {0, 's', 'i', 'm'}, world->launcher, host, port};
}

static void report(struct name name, struct sockaddr *address, socklen_t *length) {
    struct sockaddr_in ip = {AF_INET, name.port, {name.host}};
    if (address) memcpy(address, &ip, *length = sizeof ip);
}

static struct name local_name(int descriptor) {
    struct name name = {0};
    REAL(syscall)(SYS_getsockname, descriptor, &name, &(socklen_t){sizeof name});
    return name;
}

static int bind_to(int descriptor, in_addr_t host, in_port_t port) {
    for (int tries = 0; tries < PORTS; tries++) {
        int free = FIRST_FREE_PORT + world->last_port++ % (PORTS - FIRST_FREE_PORT);
        struct name name = name_of(host, port ? port : htons(free));
        int result = REAL(syscall)(SYS_bind, descriptor, &name, sizeof name);
        if (result == 0 || port || errno != EADDRINUSE) return result;
    }
    return -1;
}

static int connected(int descriptor, in_port_t port, bool is_server) {
    /* The default differs between machines. */
    REAL(setsockopt)(descriptor, SOL_SOCKET, SO_SNDBUF, &(int){BUFFER_BYTES}, sizeof(int));
    return opened(descriptor, (struct file){CONNECTION, 0, port, is_server});
}

void wake_peer(const struct file *file) {
    if (file->kind != CONNECTION) return wake_pollers();
    wake(EPOLL, world->endpoints[file->port][!file->is_server].epoll, MAX_THREADS);
    wake(ANY_FILE, 0, MAX_THREADS);
}

EXPORT int socket(int family, int type, int protocol) {
    if (family != AF_INET) return errno = EAFNOSUPPORT, -1;
    return opened(REAL(socket)(AF_UNIX, type, 0), (struct file){SOCKET});
}

EXPORT int socketpair(int family, int type, int protocol, int ends[2]) {
    if (REAL(socketpair)(family, type, protocol, ends)) return -1;
    *file_of(ends[0]) = *file_of(ends[1]) = (struct file){SOCKET};
    return 0;
}

EXPORT int bind(int descriptor, __CONST_SOCKADDR_ARG address, socklen_t length) {
    const struct sockaddr_in *ip = address.__sockaddr_in__;
    return bind_to(descriptor, ip->sin_addr.s_addr, ip->sin_port);
}

EXPORT int connect(int descriptor, __CONST_SOCKADDR_ARG address, socklen_t length) {
    const struct sockaddr_in *ip = address.__sockaddr_in__;
    if (!local_name(descriptor).port) bind_to(descriptor, htonl(INADDR_LOOPBACK), 0);
    connected(descriptor, local_name(descriptor).port, false);
    in_addr_t hosts[] = {ip->sin_addr.s_addr, INADDR_ANY};
    for (int i = 0; i < 2; i++) {
        struct name name = name_of(hosts[i], ip->sin_port);
        if (REAL(syscall)(SYS_connect, descriptor, &name, sizeof name) == 0) {
            wake_pollers();
            return 0;
        }
    }
    return errno = ECONNREFUSED, -1;
}

EXPORT int accept4(int listener, __SOCKADDR_ARG address, socklen_t *length, int flags) {
    struct name name;
    await_ready(listener, POLLIN);
    int descriptor = REAL(syscall)(SYS_accept4, listener, &name, &(socklen_t){sizeof name}, flags);
    if (descriptor < 0) return -1;
    report(name, address.__sockaddr__, length);
    return connected(descriptor, name.port, true);
}

EXPORT int getsockname(int descriptor, __SOCKADDR_ARG address, socklen_t *length) {
    report(local_name(descriptor), address.__sockaddr__, length);
    return 0;
}

EXPORT int getpeername(int descriptor, __SOCKADDR_ARG address, socklen_t *length) {
    struct name name;
    if (REAL(syscall)(SYS_getpeername, descriptor, &name, &(socklen_t){sizeof name})) return -1;
    report(name, address.__sockaddr__, length);
    return 0;
}

EXPORT int setsockopt(int descriptor, int level, int option, const void *value, socklen_t length) {
    return 0;
}

EXPORT int getaddrinfo(const char *host, const char *service, const struct addrinfo *hints,
                       struct addrinfo **found) {
    struct addrinfo numeric = {AI_NUMERICHOST, AF_INET, SOCK_STREAM};
    return REAL(getaddrinfo)(host, service, &numeric, found);
}

EXPORT int shutdown(int descriptor, int how) {
    wake_peer(file_of(descriptor));
    return REAL(shutdown)(descriptor, how);
}

static void trace_bytes(const char *bytes, size_t count) {
    for (size_t at = 0; at < count; at += 8) {
        uint64_t word = 0;
        memcpy(&word, bytes + at, count - at < 8 ? count - at : 8);
        trace(word);
    }
}

EXPORT ssize_t sendmsg(int descriptor, const struct msghdr *message, int flags) {
    struct file *file = file_of(descriptor);
    ssize_t sent, total = 0;
    for (size_t i = 0; i < message->msg_iovlen; i++) {
        trace_bytes(message->msg_iov[i].iov_base, message->msg_iov[i].iov_len);
        total += message->msg_iov[i].iov_len;
    }
    do {
        sent = REAL(sendmsg)(descriptor, message, flags | MSG_DONTWAIT | MSG_NOSIGNAL);
        world->endpoints[file->port][file->is_server].is_full = sent < total;
    } while (sent < 0 && errno == EAGAIN && await_ready(descriptor, POLLOUT));
    wake_peer(file);
    maybe_preempt();
    return sent;
}

EXPORT ssize_t send(int descriptor, const void *bytes, size_t count, int flags) {
    struct iovec part = {(void *)bytes, count};
    return sendmsg(descriptor, &(struct msghdr){.msg_iov = &part, .msg_iovlen = 1}, flags);
}

EXPORT ssize_t recv(int descriptor, void *bytes, size_t count, int flags) {
    struct file *file = file_of(descriptor);
    ssize_t received;
    do received = REAL(recv)(descriptor, bytes, count, flags | MSG_DONTWAIT);
    while (received < 0 && errno == EAGAIN && await_ready(descriptor, POLLIN));
    if (world->endpoints[file->port][!file->is_server].is_full) wake_peer(file);
    return received;
}
