/* All else that would differ between two runs or two machines. */
#include "world.h"
#include <sys/random.h>

EXPORT ssize_t getrandom(void *bytes, size_t count, unsigned flags) {
    for (size_t i = 0; i < count; i++) ((char *)bytes)[i] = draw();
    return count;
}

/* Every machine has two CPUs. */
EXPORT int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *cpus) {
    CPU_ZERO_S(size, cpus);
    CPU_SET_S(0, size, cpus);
    CPU_SET_S(1, size, cpus);
    return 0;
}

/* A sync only takes time. tests/harness/machine.c knows what it has made durable. */
static int sync_file(void) {
    int64_t longest = (draw() % 100 == 0 ? 30 : 3) * MILLISECOND;
    sleep_until(world->now + draw() % longest);
    return 0;
}

EXPORT int fsync(int descriptor) { return sync_file(); }
EXPORT int fdatasync(int descriptor) { return sync_file(); }

/* Hides the real memory, CPU time and cgroup of the process. */
static int open_file(int directory, const char *path, int flags, mode_t mode) {
    if (strstr(path, "/proc/self/stat") == path || strstr(path, "cgroup")) {
        return errno = ENOENT, -1;
    }
    return openat(directory, path, flags, mode);
}

EXPORT int open64(const char *path, int flags, ...) {
    va_list more;
    va_start(more, flags);
    mode_t mode = va_arg(more, mode_t);
    va_end(more);
    return open_file(AT_FDCWD, path, flags, mode);
}

/* Rust uses it for futexes, and tests/harness/machine.c for the calls that it passes on. */
EXPORT long syscall(long call, ...) {
    long a[6];
    va_list more;
    va_start(more, call);
    for (int i = 0; i < 6; i++) a[i] = va_arg(more, long);
    va_end(more);
    switch (self ? call : -1) {
    case SYS_futex: return futex((void *)a[0], a[1], a[2], (void *)a[3]);
    case SYS_getrandom: return getrandom((void *)a[0], a[1], a[2]);
    case SYS_clock_gettime: return read_clock(a[0], (void *)a[1]);
    case SYS_write: return write_file(a[0], (void *)a[1], a[2]);
    case SYS_openat: return open_file(a[0], (void *)a[1], a[2], a[3]);
    case SYS_fsync:
    case SYS_fdatasync: return sync_file();
    default: return REAL(syscall)(call, a[0], a[1], a[2], a[3], a[4], a[5]);
    }
}
