/*
 * Stretched time: all clocks of a process run TESTS_STRETCH times slower, and its timed waits last
 * that many times longer. To the process, the host is that much faster, and its pauses are that
 * much shorter. tests/tools/stretched preloads this library into a command and its children.
 *
 * All processes agree on the time: the wall clock is right at TESTS_STRETCH_EPOCH (Unix seconds),
 * and the other clocks are right at zero. The times of files, timers that send signals, and static
 * programs keep real time.
 */
#include "preload.h"

#include <errno.h>
#include <limits.h>
#include <linux/futex.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/select.h>
#include <sys/syscall.h>
#include <sys/time.h>

typedef struct timespec Time;

constexpr int64_t SECOND = 1'000'000'000;
/* No time since a boot is as large as a date after 2001. */
constexpr time_t FIRST_DATE = 1'000'000'000;
/* A later deadline is never reached, and stretching it could overflow. */
constexpr time_t NEVER = 4'000'000'000;

static int64_t factor = 1;
static time_t epoch;

/* Multiplies the distance of a time from `origin` by a fraction. */
static Time scaled(Time time, time_t origin, int64_t times, int64_t divisor) {
    if (time.tv_sec > NEVER) return time;
    __int128 distance = (__int128)(time.tv_sec - origin) * SECOND + time.tv_nsec;
    __int128 result = distance * times / divisor + origin * SECOND;
    return result < 0 ? (Time){} : (Time){result / SECOND, result % SECOND};
}

static time_t origin_of(Time time) { return time.tv_sec >= FIRST_DATE ? epoch : 0; }

/* A pointer to the real form of a timeout. It is valid until the end of the caller's block. */
#define DURATION(time) (Time[]){scaled(*time, 0, factor, 1)}
#define DEADLINE(time) (Time[]){scaled(*time, origin_of(*time), factor, 1)}

static int real_ms(int ms) { return ms <= 0 ? ms : ms > INT_MAX / factor ? INT_MAX : ms * factor; }

static struct timeval real_timeval(struct timeval time) {
    Time real = scaled((Time){time.tv_sec, time.tv_usec * 1000}, 0, factor, 1);
    return (struct timeval){real.tv_sec, real.tv_nsec / 1000};
}

/* Like the vDSO, it returns a negative error code. The C library's clock_gettime also ends here. */
static int read_clock(clockid_t clock, Time *time) {
    long result = SYS_clock_gettime;
    asm volatile("syscall" : "+a"(result) : "D"(clock), "S"(time) : "rcx", "r11", "memory");
    if (result == 0) *time = scaled(*time, origin_of(*time), 1, factor);
    return result;
}

[[gnu::constructor]] static void start() {
    const char *times = getenv("TESTS_STRETCH"), *since = getenv("TESTS_STRETCH_EPOCH");
    if (times && since) factor = atol(times), epoch = atol(since);
    if (epoch >= FIRST_DATE && factor >= 1 && redirect_vdso(read_clock)) return;
    fputs("cannot stretch time: use tests/tools/stretched, which needs /proc/self/mem\n", stderr);
    abort();
}

int gettimeofday(struct timeval *time, void *) {
    Time now;
    read_clock(CLOCK_REALTIME, &now);
    *time = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}

time_t time(time_t *result) {
    Time now;
    read_clock(CLOCK_REALTIME, &now);
    return result ? *result = now.tv_sec : now.tv_sec;
}

int clock_nanosleep(clockid_t clock, int flags, const Time *time, Time *left) {
    if (flags & TIMER_ABSTIME) return REAL(clock_nanosleep)(clock, flags, DEADLINE(time), left);
    int error = REAL(clock_nanosleep)(clock, flags, DURATION(time), left);
    if (error == EINTR && left) *left = scaled(*left, 0, 1, factor);
    return error;
}

int nanosleep(const Time *time, Time *left) {
    int error = clock_nanosleep(CLOCK_MONOTONIC, 0, time, left);
    return error ? (errno = error, -1) : 0;
}

int usleep(useconds_t us) {
    return nanosleep(&(Time){us / 1'000'000, us % 1'000'000 * 1000}, nullptr);
}

int epoll_wait(int instance, struct epoll_event *events, int most, int ms) {
    return REAL(epoll_wait)(instance, events, most, real_ms(ms));
}

int epoll_pwait(int instance, struct epoll_event *events, int most, int ms, const sigset_t *mask) {
    return REAL(epoll_pwait)(instance, events, most, real_ms(ms), mask);
}

int poll(struct pollfd *files, nfds_t count, int ms) {
    return REAL(poll)(files, count, real_ms(ms));
}

int ppoll(struct pollfd *files, nfds_t count, const Time *time, const sigset_t *mask) {
    return REAL(ppoll)(files, count, time ? DURATION(time) : nullptr, mask);
}

int select(int count, fd_set *reads, fd_set *writes, fd_set *errors, struct timeval *time) {
    auto real = time ? (struct timeval[]){real_timeval(*time)} : nullptr;
    return REAL(select)(count, reads, writes, errors, real);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *lock, const Time *time) {
    return REAL(pthread_cond_timedwait)(condition, lock, DEADLINE(time));
}

int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *lock, clockid_t clock,
                           const Time *time) {
    return REAL(pthread_cond_clockwait)(condition, lock, clock, DEADLINE(time));
}

int sem_timedwait(sem_t *semaphore, const Time *time) {
    return REAL(sem_timedwait)(semaphore, DEADLINE(time));
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const Time *time) {
    return REAL(sem_clockwait)(semaphore, clock, DEADLINE(time));
}

int setsockopt(int socket, int level, int name, const void *value, socklen_t size) {
    struct timeval time;
    int ms;
    bool is_timeout = level == SOL_SOCKET && (name == SO_RCVTIMEO || name == SO_SNDTIMEO);
    if (is_timeout && size == sizeof time) {
        time = real_timeval(*(const struct timeval *)value), value = &time;
    } else if (level == IPPROTO_TCP && name == TCP_USER_TIMEOUT && size == sizeof ms) {
        ms = real_ms(*(const int *)value), value = &ms;
    }
    return REAL(setsockopt)(socket, level, name, value, size);
}

/* Rust and gRPC use it for futexes, and machine.c for the clock. */
long syscall(long call, ...) {
    long a[6];
    va_list more;
    va_start(more, call);
    for (int i = 0; i < 6; i++) a[i] = va_arg(more, long);
    va_end(more);
    /* A plain call of clock_gettime would return to machine.c. */
    if (call == SYS_clock_gettime) return REAL(clock_gettime)(a[0], (Time *)a[1]);
    int command = call == SYS_futex ? a[1] & FUTEX_CMD_MASK : -1;
    const Time *time = (const Time *)a[3];
    if (time && (command == FUTEX_WAIT || command == FUTEX_WAIT_BITSET)) {
        const Time *real = command == FUTEX_WAIT ? DURATION(time) : DEADLINE(time);
        return REAL(syscall)(call, a[0], a[1], a[2], real, a[4], a[5]);
    }
    return REAL(syscall)(call, a[0], a[1], a[2], a[3], a[4], a[5]);
}
