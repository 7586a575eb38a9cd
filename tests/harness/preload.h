/* What the preloaded libraries of stretch.c and tests/sim/kernel share. */
#pragma once
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <time.h>
#include <unistd.h>

/* The function that was replaced. */
#define REAL(name) \
    ({ \
        static typeof(name) *real; \
        real ? real : (real = dlsym(RTLD_NEXT, #name)); \
    })

/*
 * Makes this process's copy of the vDSO jump to `clock`, and returns whether that worked. rustix
 * and Go call the vDSO without the C library. Only for x86-64.
 */
static inline bool redirect_vdso(int (*clock)(clockid_t, struct timespec *)) {
    void *entry = dlsym(dlopen("linux-vdso.so.1", RTLD_NOW | RTLD_NOLOAD), "__vdso_clock_gettime");
    struct [[gnu::packed]] {
        uint8_t move_to_rax[2];
        void *target;
        uint8_t jump_to_rax[2];
    } code = {{0x48, 0xb8}, clock, {0xff, 0xe0}};
    int memory = open("/proc/self/mem", O_WRONLY);
    bool is_written = REAL(pwrite)(memory, &code, sizeof code, (off_t)entry) == sizeof code;
    REAL(close)(memory);
    return is_written;
}
