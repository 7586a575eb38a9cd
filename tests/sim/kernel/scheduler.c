/* Chooses the thread that runs. The library and the launcher both have this file. */
#include "world.h"
#include <linux/futex.h>

struct world *world;
__thread struct thread *self;

void fail(const char *why) {
    dprintf(2, "simulator: %s\n", why);
    if (world) REAL(kill)(world->launcher, SIGTERM);
    _exit(70);
}

/* The finalizer of SplitMix64. */
static uint64_t mix(uint64_t value) {
    value = (value ^ value >> 30) * 0xbf58476d1ce4e5b9;
    value = (value ^ value >> 27) * 0x94d049bb133111eb;
    return value ^ value >> 31;
}

uint64_t draw(void) { return mix(world->random += 0x9e3779b97f4a7c15); }

void trace(uint64_t value) { world->trace = mix(world->trace + value + 1); }

#define EACH_THREAD(one) \
    for (struct thread *one = world->threads; one < world->threads + world->thread_count; one++)

struct thread *new_thread(int process) {
    int slot = 0;
    while (slot < world->thread_count && world->threads[slot].process) slot++;
    if (slot == MAX_THREADS) fail("too many threads");
    if (slot == world->thread_count) world->thread_count++;
    world->threads[slot] = (struct thread){.process = process};
    return &world->threads[slot];
}

int new_process(void) {
    if (world->process_count + 1 == MAX_PROCESSES) fail("too many processes");
    int process = ++world->process_count;
    world->processes[process].main_thread = new_thread(process) - world->threads;
    return process;
}

/* Waits in real time. Afterwards, the files of the process are closed. */
bool has_exited(pid_t pid, int timeout_ms) {
    struct pollfd process = {REAL(syscall)(SYS_pidfd_open, pid, 0), POLLIN, 0};
    if (process.fd < 0) return errno == ESRCH;
    bool exited = REAL(poll)(&process, 1, timeout_ms) > 0;
    REAL(close)(process.fd);
    return exited;
}

void bury(int process) {
    world->processes[process].ended = true;
    EACH_THREAD(one) if (one->process == process) *one = (struct thread){0};
    wake(EXIT, 0, MAX_THREADS);
    wake_pollers();
}

static struct thread *choose(void) {
    static struct thread *ready[MAX_THREADS];
    for (;;) {
        int count = 0;
        int64_t next = NEVER;
        EACH_THREAD(one) {
            if (one->deadline == NEVER || !one->process) continue;
            if (world->processes[one->process].stopped) continue;
            if (one->deadline <= world->now) ready[count++] = one;
            if (one->deadline < next) next = one->deadline;
        }
        if (count > 0) return ready[draw() % count];
        if (next == NEVER) fail("deadlock: all threads wait without a deadline");
        world->now = next;
    }
}

/* Lets the next thread run. The caller may not use the world until its own next turn. */
void dispatch(void) {
    world->now += draw() % (20 * MICROSECOND);
    struct thread *next = choose();
    trace(world->now * MAX_THREADS + (next - world->threads));
    world->steps++;
    world->running_process = next->process;
    next->may_run = 1;
    if (next != self) REAL(syscall)(SYS_futex, &next->may_run, FUTEX_WAKE, 1);
}

void await_turn(void) {
    while (!self->may_run) REAL(syscall)(SYS_futex, &self->may_run, FUTEX_WAIT, 0, NULL);
    self->event = NOTHING;
    /* Whether its stack can be reused must not depend on real time. */
    while (world->exiting_tid && tgkill(world->exiting_pid, world->exiting_tid, 0) == 0) {
        REAL(usleep)(20);
    }
    world->exiting_tid = 0;
    struct process *process = &world->processes[self->process];
    int signal = process->pending_signal;
    process->pending_signal = 0;
    if (signal) raise(signal);
}

/* May return early, so the caller checks its condition again. */
void block(enum event event, uint64_t object, int64_t deadline) {
    int error = errno;
    self->event = event;
    self->object = object;
    self->deadline = deadline;
    self->may_run = 0;
    dispatch();
    await_turn();
    errno = error;
}

void sleep_until(int64_t deadline) {
    do block(NOTHING, 0, deadline);
    while (world->now < deadline);
}

/* Lets other threads overtake this one, in rare cases by milliseconds. */
void maybe_preempt(void) {
    if (draw() % 16 != 0) return;
    sleep_until(world->now + (draw() % 64 == 0 ? draw() % (3 * MILLISECOND) : 0));
}

int wake(enum event event, uint64_t object, int most) {
    int count = 0;
    if (event == EPOLL) world->is_drained[object] = false;
    EACH_THREAD(one) {
        if (one->event != event || one->object != object) continue;
        one->event = NOTHING;
        one->deadline = 0;
        if (++count == most) break;
    }
    return count;
}

/* For rare changes of files, whose watchers are not tracked. */
void wake_pollers(void) {
    memset(world->is_drained, false, world->last_epoll + 1);
    EACH_THREAD(one) if (one->event == EPOLL || one->event == ANY_FILE) one->deadline = 0;
}
