/*
 * The state that all processes of one simulation share, as a mapped file.
 *
 * Only one of their threads runs at a time, so nothing here needs a lock. A thread runs until it
 * would block, or until the seed preempts it. When no thread can run, the clock jumps to the next
 * deadline.
 */
#pragma once
#include "../../harness/preload.h"

#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/wait.h>

/* Replaces a function of the C library. */
#define EXPORT __attribute__((visibility("default")))

/* All times are nanoseconds. */
#define MICROSECOND 1000L
#define MILLISECOND 1000000L
#define SECOND 1000000000L
#define NEVER INT64_MAX

enum { MAX_THREADS = 4096, MAX_PROCESSES = 16384, MAX_FILES = 65536, PORTS = 65536 };
enum { MAX_EPOLLS = 4096 };

/* What a thread waits for, besides its deadline. */
enum event { NOTHING, FUTEX, EPOLL, ANY_FILE, EXIT };

struct thread {
    int64_t deadline;
    uint64_t object; /* the futex or the epoll instance */
    enum event event;
    int process; /* 0: this slot is free */
    _Atomic int may_run;
    int64_t cpu_time;
    pthread_t handle;
};

struct process {
    _Atomic pid_t pid;
    _Atomic bool attached;
    bool stopped, ended;
    int main_thread, pending_signal;
};

/* One end of a connection. */
struct endpoint {
    uint32_t epoll;
    bool is_full; /* the last write did not fit */
};

struct world {
    int64_t now;
    uint64_t random;
    uint64_t trace; /* a hash of all scheduling decisions, and of all bytes that were sent */
    _Atomic uint64_t steps;
    _Atomic int running_process;
    pid_t launcher;
    pid_t exiting_pid, exiting_tid; /* a thread that has ended, but may still be in the C library */
    int thread_count, process_count;
    uint32_t last_epoll, last_port;
    bool is_drained[MAX_EPOLLS]; /* nothing has happened since its last events were read */
    struct thread threads[MAX_THREADS];
    struct process processes[MAX_PROCESSES];
    struct endpoint endpoints[PORTS][2]; /* by the client's port; the server's end is the second */
};

/* What this process knows of a file descriptor. */
struct file {
    enum { OTHER, PIPE, EVENT, INSTANCE, SOCKET, CONNECTION } kind;
    uint32_t epoll; /* the instance that it is, or that watches it */
    uint16_t port;
    bool is_server;
};

extern struct world *world;
extern __thread struct thread *self;
extern struct file files[MAX_FILES];

/* scheduler.c */
_Noreturn void fail(const char *why);
uint64_t draw(void);
void trace(uint64_t value);
struct thread *new_thread(int process);
int new_process(void);
bool has_exited(pid_t pid, int timeout_ms);
void bury(int process);
void dispatch(void);
void await_turn(void);
void block(enum event event, uint64_t object, int64_t deadline);
void sleep_until(int64_t deadline);
void maybe_preempt(void);
int wake(enum event event, uint64_t object, int most);
void wake_pollers(void);

/* clock.c */
void start_clock(void);
int read_clock(clockid_t clock, struct timespec *time);
int64_t deadline_in(int64_t duration);
int64_t deadline_of(const struct timespec *time, clockid_t clock, bool is_absolute);

/* threads.c */
long futex(uint32_t *address, int operation, uint32_t value, const struct timespec *timeout);

/* files.c */
int opened(int descriptor, struct file file);
struct file *file_of(int descriptor);
bool await_ready(int descriptor, short events);
ssize_t write_file(int descriptor, const void *bytes, size_t count);

/* network.c */
void wake_peer(const struct file *file);
