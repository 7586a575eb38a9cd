/* Threads and futexes, on which all locks and channels of Rust are built. */
#include "world.h"
#include <linux/futex.h>

long futex(uint32_t *address, int operation, uint32_t value, const struct timespec *timeout) {
    uint64_t object = (uint64_t)self->process << 48 | (uintptr_t)address;
    int command = operation & FUTEX_CMD_MASK;
    if (command == FUTEX_WAKE) {
        int count = wake(FUTEX, object, value);
        maybe_preempt();
        return count;
    }
    if (command != FUTEX_WAIT && command != FUTEX_WAIT_BITSET) fail("unknown futex operation");
    if (*address != value) return errno = EAGAIN, -1;
    clockid_t clock = operation & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    int64_t deadline = deadline_of(timeout, clock, command == FUTEX_WAIT_BITSET);
    block(FUTEX, object, deadline);
    return world->now >= deadline ? (errno = ETIMEDOUT, -1) : 0;
}

static pthread_key_t exit_key;

/* The destructors of thread-locals may take locks, so the thread ends in their last round. */
static void end_thread(void *rounds_left) {
    if ((uintptr_t)rounds_left > 1) {
        pthread_setspecific(exit_key, (char *)rounds_left - 1);
        return;
    }
    world->exiting_pid = world->processes[self->process].pid;
    world->exiting_tid = gettid();
    *self = (struct thread){0};
    self = NULL;
    wake(EXIT, 0, MAX_THREADS);
    dispatch();
}

__attribute__((constructor)) static void create_key(void) {
    pthread_key_create(&exit_key, end_thread);
}

static struct start {
    void *(*function)(void *);
    void *argument;
} starts[MAX_THREADS];

static void *run_thread(void *thread) {
    self = thread;
    await_turn();
    pthread_setspecific(exit_key, (void *)sysconf(_SC_THREAD_DESTRUCTOR_ITERATIONS));
    struct start start = starts[self - world->threads];
    return start.function(start.argument);
}

EXPORT int pthread_create(pthread_t *handle, const pthread_attr_t *attributes,
                          void *(*function)(void *), void *argument) {
    struct thread *thread = new_thread(self->process);
    starts[thread - world->threads] = (struct start){function, argument};
    if (REAL(pthread_create)(handle, attributes, run_thread, thread)) fail("cannot start a thread");
    thread->handle = *handle;
    return 0;
}

EXPORT int pthread_join(pthread_t handle, void **result) {
    for (struct thread *one = world->threads; one < world->threads + world->thread_count; one++) {
        while (one->process == self->process && one->handle == handle) block(EXIT, 0, NEVER);
    }
    return REAL(pthread_join)(handle, result);
}

EXPORT int sched_yield(void) {
    sleep_until(world->now + 20 * MICROSECOND);
    return 0;
}
