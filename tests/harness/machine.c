/*
 * The disk, the wall clock and the last start of one process's machine, with faults. The process preloads this library, and
 * its test changes the fields of the file named by MACHINE. The file named by MACHINE_BOOT has the
 * id of the machine's last start.
 *
 * With MACHINE_PAGES, a folder, the library also keeps what the disk holds while the page cache
 * holds something newer. Like Linux, it marks the pages of a failed sync as clean: they can still
 * be read, but no later sync writes them. For each file, the folder has two files, named by the
 * inode: INODE holds the old pages at their offsets, and INODE.states one byte for each page.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* The same order as in machine.rs. */
struct machine {
    int64_t syncs;         /* 0: they work; 1: they fail; 2: they hang */
    int64_t clock_seconds; /* added to the wall clock */
    int64_t hits;          /* syncs that failed or hung */
    int64_t countdown;     /* the sync that fails, counted from now; 0: none */
};

static volatile struct machine *machine;
static const char *folder;

__attribute__((constructor)) static void attach(void) {
    const char *path = getenv("MACHINE");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    void *memory =
        mmap(NULL, sizeof *machine, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (memory == MAP_FAILED) abort();
    machine = memory;
    folder = getenv("MACHINE_PAGES");
}

/* The states of a page. */
enum { ON_DISK, DIRTY, LOST };
enum { PAGE = 4096, LONGEST_POLL_MS = 50 };

static pthread_mutex_t pages = PTHREAD_MUTEX_INITIALIZER;

static long read_at(int file, void *bytes, size_t count, off_t at) {
    return syscall(SYS_pread64, file, bytes, count, at);
}

/* Also of a file that is open only for writing. */
static void read_page(int file, void *bytes, off_t page) {
    if (read_at(file, bytes, PAGE, page * PAGE) >= 0) return;
    char path[64];
    snprintf(path, sizeof path, "/proc/self/fd/%d", file);
    int readable = open(path, O_RDONLY | O_CLOEXEC);
    read_at(readable, bytes, PAGE, page * PAGE);
    close(readable);
}

static void write_at(int file, const void *bytes, size_t count, off_t at) {
    if (syscall(SYS_pwrite64, file, bytes, count, at) != (long)count) abort();
}

/* The two files that describe a regular file. Those of the last few files stay open. */
struct description {
    ino_t inode;
    int old, states;
};

/* NULL if there is none. The caller holds the lock. */
static struct description *describe(int file) {
    enum { KEPT = 8 };
    static struct description kept[KEPT];
    static unsigned next;
    struct stat about;
    char path[4096];
    if (!folder || fstat(file, &about) != 0 || !S_ISREG(about.st_mode)) return NULL;
    struct description *one = kept;
    while (one < kept + KEPT && one->inode != about.st_ino) one++;
    if (one < kept + KEPT && about.st_size > 0) return one;
    if (one == kept + KEPT) one = &kept[next++ % KEPT];
    if (one->inode) close(one->old), close(one->states);
    /* An empty file is new. Its inode may have belonged to another one. */
    int flags = O_RDWR | O_CREAT | O_CLOEXEC | (about.st_size == 0 ? O_TRUNC : 0);
    snprintf(path, sizeof path, "%s/%lu", folder, (unsigned long)about.st_ino);
    one->old = open(path, flags, 0600);
    snprintf(path, sizeof path, "%s/%lu.states", folder, (unsigned long)about.st_ino);
    one->states = open(path, flags, 0600);
    if (one->old < 0 || one->states < 0) abort();
    one->inode = about.st_ino;
    return one;
}

/* The log fills its spare files in this way. Such a page reads the same if the disk loses it. */
static int appends_zeros(int file, const void *bytes, size_t count, off_t at) {
    static const char zeros[PAGE];
    struct stat about;
    return count == PAGE && at > 0 && memcmp(bytes, zeros, PAGE) == 0 &&
           fstat(file, &about) == 0 && at >= about.st_size;
}

/* Keeps what the disk holds of the pages that a write is about to change. */
static void keep(int file, size_t count, off_t at) {
    if (!folder) return;
    pthread_mutex_lock(&pages);
    struct description *one = describe(file);
    if (one && count > 0) {
        for (off_t page = at / PAGE; page <= (off_t)(at + count - 1) / PAGE; page++) {
            char state = ON_DISK, bytes[PAGE] = {0};
            read_at(one->states, &state, 1, page);
            if (state == DIRTY) continue;
            if (state == ON_DISK) {
                read_page(file, bytes, page);
                write_at(one->old, bytes, PAGE, page * PAGE);
            }
            state = DIRTY;
            write_at(one->states, &state, 1, page);
        }
    }
    pthread_mutex_unlock(&pages);
}

/* Changes the state of all dirty pages. */
static void clean(int file, char cleaned) {
    pthread_mutex_lock(&pages);
    struct description *one = describe(file);
    if (one) {
        char some[PAGE];
        long count = PAGE;
        for (off_t at = 0; count == PAGE; at += PAGE) {
            count = read_at(one->states, some, PAGE, at);
            if (count <= 0 || !memchr(some, DIRTY, count)) continue;
            for (long i = 0; i < count; i++) {
                if (some[i] == DIRTY) some[i] = cleaned;
            }
            write_at(one->states, some, count, at);
        }
    }
    pthread_mutex_unlock(&pages);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off_t at) {
    keep(file, count, at);
    return syscall(SYS_pwrite64, file, bytes, count, at);
}

ssize_t write(int file, const void *bytes, size_t count) {
    off_t at = folder ? lseek(file, 0, SEEK_CUR) : -1;
    /* A hole reads the same, and takes no page. */
    if (appends_zeros(file, bytes, count, at) && ftruncate(file, at + PAGE) == 0) {
        lseek(file, PAGE, SEEK_CUR);
        return PAGE;
    }
    if (at >= 0) keep(file, count, at);
    return syscall(SYS_write, file, bytes, count);
}

static int sync_file(long call, int file) {
    int fails = machine->syncs == 1;
    if (machine->countdown > 0) fails |= __sync_sub_and_fetch(&machine->countdown, 1) == 0;
    if (fails || machine->syncs == 2) __sync_fetch_and_add(&machine->hits, 1);
    for (int ms = 1; machine->syncs == 2; ms += ms < LONGEST_POLL_MS) usleep(ms * 1000);
    if (fails) {
        clean(file, LOST);
        errno = EIO;
        return -1;
    }
    int result = syscall(call, file);
    if (result == 0) clean(file, ON_DISK);
    return result;
}

int fsync(int file) { return sync_file(SYS_fsync, file); }
int fdatasync(int file) { return sync_file(SYS_fdatasync, file); }

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME) now->tv_sec += machine->clock_seconds;
    return result;
}

int open64(const char *path, int flags, ...) {
    mode_t mode = 0;
    if (flags & (O_CREAT | __O_TMPFILE)) {
        va_list more;
        va_start(more, flags);
        mode = va_arg(more, mode_t);
        va_end(more);
    }
    const char *boot = getenv("MACHINE_BOOT");
    if (boot && strcmp(path, "/proc/sys/kernel/random/boot_id") == 0) path = boot;
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
