/* The start and the end of processes, and their signals. */
#include "world.h"
#include <spawn.h>
#include <sys/stat.h>

/* 0 if no such process runs in the simulation. */
static int find(pid_t pid) {
    int process = world->process_count;
    while (process > 0 && (world->processes[process].pid != pid || world->processes[process].ended))
        process--;
    return process;
}

/* Also runs after an exec, when it is already the turn of this process. */
__attribute__((constructor)) static void attach(void) {
    char path[4096];
    snprintf(path, sizeof path, "%s/world", getenv("SIM_DIR"));
    int file = open(path, O_RDWR), process;
    void *memory = mmap(NULL, sizeof *world, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (memory == MAP_FAILED) fail("no simulation is running; use tests/sim/run");
    world = memory;
    REAL(close)(file);
    start_clock();
    while (!(process = find(REAL(getpid)()))) REAL(usleep)(100);
    /* The pipes of the first process lead out of the simulation. */
    for (int standard = 0; standard < 3 && process > 1; standard++) {
        struct stat about;
        if (fstat(standard, &about) == 0 && S_ISFIFO(about.st_mode)) files[standard].kind = PIPE;
    }
    self = &world->threads[world->processes[process].main_thread];
    world->processes[process].attached = true;
    await_turn();
}

EXPORT int posix_spawnp(pid_t *pid, const char *program, const posix_spawn_file_actions_t *actions,
                        const posix_spawnattr_t *attributes, char *const arguments[],
                        char *const variables[]) {
    int error = REAL(posix_spawnp)(pid, program, actions, attributes, arguments, variables);
    if (error) return error;
    struct process *child = &world->processes[new_process()];
    child->pid = *pid;
    /* Until then, the child may have copies of this process's sockets. */
    while (!child->attached) {
        if (has_exited(*pid, 1)) fail("a program ran outside the simulation; is it static?");
    }
    return 0;
}

EXPORT pid_t fork(void) { fail("fork is not simulated"); }

EXPORT pid_t waitpid(pid_t pid, int *status, int options) {
    while (find(pid)) {
        if (options & WNOHANG) return 0;
        block(EXIT, 0, NEVER);
    }
    return REAL(waitpid)(pid, status, options);
}

/* Above all real process ids. */
EXPORT pid_t getpid(void) { return self ? (1 << 22) + self->process : REAL(getpid)(); }

EXPORT int kill(pid_t pid, int signal) {
    int number = find(pid);
    struct process *process = &world->processes[number];
    if (!number) return 0;
    if (signal == SIGKILL) {
        REAL(kill)(pid, SIGKILL);
        while (!has_exited(pid, -1)) {}
        bury(number);
    } else if (signal == SIGSTOP || signal == SIGCONT) {
        process->stopped = signal == SIGSTOP;
    } else if (signal) {
        process->pending_signal = signal;
        world->threads[process->main_thread].deadline = 0;
    }
    return 0;
}
