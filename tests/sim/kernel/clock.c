/* Virtual time. With SIM_DRIFT_PPM, the clocks of a process run faster or slower. */
#include "world.h"

/* The wall clock at the start: 2026-01-01. */
#define EPOCH (1767225600 * SECOND)
/* The time since the machine's boot at the start. */
#define UPTIME (100000 * SECOND)
/* Reading a clock takes time, so that a loop that waits for a deadline ends. */
#define READING 100
#define MILLION 1000000

static int64_t rate = MILLION;

static int64_t time_on(clockid_t clock) {
    if (clock == CLOCK_THREAD_CPUTIME_ID) return self ? self->cpu_time : 0;
    if (clock == CLOCK_PROCESS_CPUTIME_ID) return 0;
    bool is_wall = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    return (is_wall ? EPOCH : UPTIME) + (__int128)world->now * rate / MILLION;
}

int read_clock(clockid_t clock, struct timespec *time) {
    /* jemalloc reads the coarse clock, at moments that depend on addresses. */
    if (self && clock != CLOCK_MONOTONIC_COARSE) {
        world->now += READING;
        self->cpu_time += READING;
    }
    int64_t now = time_on(clock);
    *time = (struct timespec){now / SECOND, now % SECOND};
    return 0;
}

int64_t deadline_in(int64_t duration) {
    return world->now + (__int128)duration * MILLION / rate + 1;
}

int64_t deadline_of(const struct timespec *time, clockid_t clock, bool is_absolute) {
    if (!time || time->tv_sec > NEVER / SECOND / 2) return NEVER;
    return deadline_in(time->tv_sec * SECOND + time->tv_nsec - (is_absolute ? time_on(clock) : 0));
}

void start_clock(void) {
    const char *drift = getenv("SIM_DRIFT_PPM");
    if (drift) rate += atol(drift);
    if (!redirect_vdso(read_clock)) fail("cannot redirect the vDSO through /proc/self/mem");
}

EXPORT int clock_gettime(clockid_t clock, struct timespec *time) { return read_clock(clock, time); }

EXPORT int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time,
                           struct timespec *left) {
    sleep_until(deadline_of(time, clock, flags & TIMER_ABSTIME));
    return 0;
}

EXPORT int nanosleep(const struct timespec *time, struct timespec *left) {
    return clock_nanosleep(CLOCK_MONOTONIC, 0, time, left);
}

EXPORT int usleep(useconds_t duration) {
    sleep_until(deadline_in(duration * MICROSECOND));
    return 0;
}
