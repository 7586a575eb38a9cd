"""Runs whole clusters in a deterministic simulation. docs/simulation.md explains it."""

import argparse
import itertools
import platform
import random
import re
import shutil
import subprocess
import sys
import textwrap
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import slow_paths
from find import find_bugs
from simulator import RANDOM_TEST, Case, Outcome, Simulator

# A line of tests/sim/main.rs that names a fault or an operation.
EVENT = re.compile(r"^ *[\d.]+ s: ([A-Z]\w+)", re.MULTILINE)
# The line that names all of them.
KNOWN_EVENTS = re.compile(r"s: the known events are (.*)")
LONG_FAULTS = re.compile(r"s: LongFaults for (\d+) s")
THREE_NODES = "shards: [Shard { voters: 3, replicas: 0 }]"
SKIPPED = 77
# The default of --count with --find.
RUNS_PER_BUG = 40


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/sim/run", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, nargs="+", default=[random.randrange(10**9)], help="default: random")
    length = parser.add_mutually_exclusive_group().add_argument
    length(
        "--count",
        type=int,
        help="the number of consecutive seeds from each --seed (default: 1); "
        f"with --find, the most runs for each bug (default: {RUNS_PER_BUG})",
    )
    length(
        "--hours",
        type=float,
        help="run consecutive seeds for this simulated time, or until one fails; "
        "fail if a fault, an operation or a slow path never occurred",
    )
    add("--twice", action="store_true", help="run each seed twice, and compare the traces")
    add("--test", metavar="REGEX", nargs="+", help="run the tests of tests/system that begin so")
    add(
        "--optimized",
        action="store_true",
        help="optimize the nodes: a longer build, for runs that are several times as fast",
    )
    nodes = parser.add_mutually_exclusive_group().add_argument
    nodes("--plant", metavar="BUG", default="", help="plant a bug of crates/base/src/planted.rs")
    nodes(
        "--find",
        metavar="BUG",
        nargs="*",
        help="for each planted bug (default: all), run the seeds that can show it until one fails",
    )
    nodes("--binary", type=Path, help="use this dynamically linked release build")
    options = parser.parse_args()
    if options.optimized and options.binary:
        parser.error("--optimized builds the nodes, and takes no --binary")
    if options.count is None:
        options.count = 1 if options.find is None else RUNS_PER_BUG
    if options.find is not None and (
        len(options.seed) > 1 or options.hours or options.test or options.twice
    ):
        parser.error("--find takes one --seed, and no --hours, --test or --twice")
    if not all(0 <= seed < 2**32 for seed in options.seed) or options.count < 1:
        parser.error("--seed must be from 0 to 4294967295, and --count at least 1")
    if options.hours is not None and not (
        options.hours > 0 and len(options.seed) == 1 and not options.test
    ):
        parser.error("--hours must be above 0, and takes one --seed and no --test")
    return options


def missing() -> str | None:
    if (sys.platform, platform.machine(), platform.libc_ver()[0]) != ("linux", "x86_64", "glibc"):
        return "Linux with glibc on x86-64"
    if shutil.disk_usage("/dev/shm").free < 2 << 30:
        return "2 GiB free in /dev/shm"
    return None


def replay_command(case: Case, options: argparse.Namespace) -> str:
    binary = f" --binary {options.binary}" if options.binary else ""
    return f"tests/sim/run {case}{' --optimized' if options.optimized else binary}"


def run_case(simulator: Simulator, case: Case, options: argparse.Namespace, show: bool) -> Outcome:
    outcome = simulator.run(case, show=show)
    report = f"{outcome.simulated_seconds:.0f} s in {outcome.real_seconds:.1f} s, {outcome.trace}"
    if not outcome.passed:
        report += "\n" + ("" if show else textwrap.indent(outcome.output, "    "))
        report += f"    logs and data: {outcome.directory}"
    elif options.twice and (again := simulator.run(case)).trace != outcome.trace:
        outcome.passed = False
        report += f", but the second run has the trace {again.trace}"
    if not outcome.passed:
        commit = subprocess.getoutput("git describe --always --dirty")
        report += f"\n    replay at {commit}: {replay_command(case, options)}"
    print(f"{'ok' if outcome.passed else 'FAILED'} {case}: {report}", flush=True)
    return outcome


def find_tests(simulator: Simulator, patterns: list[str]) -> list[str]:
    names = simulator.test_names()
    for pattern in patterns:
        if not any(re.match(pattern, name) for name in names):
            advice = "see `cargo test --test system -- --list`"
            sys.exit(f"tests/sim/run: no test matches {pattern}; {advice}")
    return [name for name in names if re.match("|".join(patterns), name)]


def run_for_hours(simulator: Simulator, options: argparse.Namespace) -> list[Outcome]:
    runs: list[Outcome] = []
    seeds = itertools.count(options.seed[0])

    def hours() -> float:
        return sum(run.simulated_seconds for run in runs) / 3600

    def work(_: int) -> None:
        while hours() < options.hours and all(run.passed for run in runs):
            case = Case(next(seeds) % 2**32, plant=options.plant)
            runs.append(run_case(simulator, case, options, show=False))
            print(f"{hours():.2f} of {options.hours:g} simulated hours", flush=True)

    workers = simulator.cpus.qsize()
    with ThreadPoolExecutor(workers) as pool:
        list(pool.map(work, range(workers)))
    return runs


def speed(runs: list[Outcome]) -> str:
    simulated = sum(run.simulated_seconds for run in runs)
    real = sum(run.real_seconds for run in runs)
    long = sum(int(seconds) for run in runs for seconds in LONG_FAULTS.findall(run.output))
    share = f" ({long} in long faults)" if long else ""
    return f"{simulated:.0f} simulated seconds{share}, at {simulated / real:.1f} times real time"


def report(runs: list[Outcome], *, needs_all_events: bool, has_debug_nodes: bool = False) -> bool:
    """Prints the summary, and returns whether the runs have passed."""
    events = Counter(event for run in runs for event in EVENT.findall(run.output))
    if events:
        print("events:", ", ".join(f"{name} {count}" for name, count in sorted(events.items())))
    if three_nodes := [run for run in runs if THREE_NODES in run.output]:
        print(f"with three nodes: {speed(three_nodes)}")
    failed = sum(not run.passed for run in runs)
    if needs_all_events and not failed:
        known = KNOWN_EVENTS.findall(runs[0].output)[0].split()
        if absent := sorted(set(known) - set(events)):
            print(f"FAILED: these events never occurred: {', '.join(absent)}; raise --hours")
            failed = 1
    if has_debug_nodes and (needs_all_events or len(runs) > 1):
        needs_all = needs_all_events and all(run.passed for run in runs)
        if not slow_paths.report([run.reached for run in runs], needs_all=needs_all):
            failed = 1
    passed = sum(run.passed for run in runs)
    print(f"test result: {passed} passed; {failed} failed; {speed(runs)}")
    return not failed


def main() -> int:
    options = parse()
    if need := missing():
        print(f"SKIPPED: sim: it needs {need}")
        return SKIPPED
    simulator = Simulator(
        release=options.binary, is_optimized=options.optimized, is_scripted=bool(options.test)
    )
    is_debug = not options.binary
    if options.find is not None:
        return int(not find_bugs(simulator, options.find, options.seed[0], options.count))
    if options.hours:
        runs = run_for_hours(simulator, options)
        return int(not report(runs, needs_all_events=True, has_debug_nodes=is_debug))
    tests = find_tests(simulator, options.test) if options.test else [RANDOM_TEST]
    seeds = [first + offset for first in options.seed for offset in range(options.count)]
    cases = [Case(seed, test, options.plant) for seed in seeds for test in tests]
    with ThreadPoolExecutor(simulator.cpus.qsize()) as pool:
        runs = list(pool.map(lambda one: run_case(simulator, one, options, len(cases) == 1), cases))
    return int(not report(runs, needs_all_events=False, has_debug_nodes=is_debug))


if __name__ == "__main__":
    sys.exit(main())
