/*
 * launcher LIBRARY PROGRAM ARGUMENT...
 *
 * Runs a program and its children in a simulation with the seed SIM_SEED, whose files are in
 * SIM_DIR. The launcher itself lives in real time. It passes on the turn of a process that has
 * exited, and ends a simulation that stands still.
 */
#include "world.h"
#include <sys/personality.h>
#include <sys/prctl.h>

enum { POLL_MS = 10, WATCHDOG_MS = 120000 };

static volatile sig_atomic_t interrupted;

static void interrupt(int signal) { interrupted = signal; }

static void create_world(void) {
    char path[4096];
    snprintf(path, sizeof path, "%s/world", getenv("SIM_DIR"));
    int file = open(path, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (ftruncate(file, sizeof *world)) fail("cannot create a file in SIM_DIR");
    world = mmap(NULL, sizeof *world, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    world->random = strtoull(getenv("SIM_SEED"), NULL, 10);
    world->launcher = getpid();
}

static pid_t start(char *library, char **command) {
    pid_t pid = fork();
    if (pid < 0) fail("cannot start a process");
    if (pid > 0) return pid;
    /* Some hash functions take their seed from an address. */
    personality(ADDR_NO_RANDOMIZE);
    /* A thread that wakes the next one is about to wait, and need not be preempted. */
    sched_setscheduler(0, SCHED_BATCH, &(struct sched_param){0});
    setenv("LD_PRELOAD", library, 1);
    execv(command[0], command);
    fail("cannot execute the program");
}

static void supervise(int first) {
    for (int idle_ms = 0; !interrupted;) {
        uint64_t steps = world->steps;
        int process = world->running_process;
        if (has_exited(world->processes[process].pid, POLL_MS) &&
            world->running_process == process) {
            if (process == first) return;
            bury(process);
            dispatch();
        }
        idle_ms = steps == world->steps ? idle_ms + POLL_MS : 0;
        if (idle_ms > WATCHDOG_MS) {
            printf("simulator: process %d spins, or blocks in an unknown call\n", process);
            return;
        }
    }
}

int main(int count, char **arguments) {
    if (count < 3 || !getenv("SIM_DIR") || !getenv("SIM_SEED")) fail("use tests/sim/run");
    signal(SIGINT, interrupt);
    signal(SIGTERM, interrupt);
    signal(SIGHUP, interrupt);
    /* So the id of an orphan is not reused. */
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    create_world();
    int first = new_process(), status;
    world->processes[first].pid = start(arguments[1], arguments + 2);
    dispatch();
    supervise(first);
    if (interrupted) printf("simulator: interrupted by signal %d, with no verdict\n", interrupted);
    for (int process = first; process <= world->process_count; process++) {
        struct process *one = &world->processes[process];
        if (one->pid > 0 && !one->ended) kill(one->pid, SIGKILL);
    }
    waitpid(world->processes[first].pid, &status, 0);
    printf("simulated %.3f s, %lu steps, trace %016lx\n", (double)world->now / SECOND, world->steps,
           world->trace);
    return status != 0;
}
