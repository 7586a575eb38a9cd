"""Searches for seeds that find planted bugs: tests/sim/run --find."""

import functools
import itertools
import re
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from simulator import Case, Outcome, Simulator

# The lines of tests/sim/bugs.rs.
KNOWN = re.compile(r"s: the known bugs are (.*)")
SUITED = re.compile(r"s: the plan can show (.*)")
PANIC = re.compile(r"panicked at .*\n(.+)")
# So that the search ends even if no plan can show a bug.
MOST_PLANS_PER_RUN = 1000


def finding(outcome: Outcome) -> str:
    """The first line of the first panic, or else the end of the output."""
    panic = PANIC.search(outcome.output)
    return (panic[1] if panic else " ".join(outcome.output.splitlines()[-2:]))[:200]


class Search:
    def __init__(self, simulator: Simulator, first_seed: int, count: int) -> None:
        self.simulator, self.first_seed, self.count = simulator, first_seed, count
        # All bugs share the runs that have none.
        self.run_once = functools.cache(simulator.run)

    def bugs(self, line: re.Pattern[str], seed: int) -> list[str]:
        """The bugs in a line of the seed's plan."""
        outcome = self.run_once(Case(seed, only_plan=True))
        found = line.search(outcome.output)
        if not found:
            sys.exit(f"tests/sim/run: the seed {seed} has no plan:\n{outcome.output}")
        return found[1].split()

    def seeds(self, bug: str) -> Iterator[int]:
        """The first seeds whose plans can show the bug."""
        offsets = range(self.count * MOST_PLANS_PER_RUN)
        seeds = ((self.first_seed + offset) % 2**32 for offset in offsets)
        suited = (seed for seed in seeds if bug in self.bugs(SUITED, seed))
        return itertools.islice(suited, self.count)

    def find(self, bug: str) -> tuple[bool, str]:
        """Whether a seed fails only with the bug, and the line that reports it."""
        runs = 0
        for runs, seed in enumerate(self.seeds(bug), start=1):
            planted = self.simulator.run(Case(seed, plant=bug))
            if planted.passed:
                continue
            shutil.rmtree(planted.directory)
            where = f"{bug}: --seed {seed}, run {runs}"
            plain = self.run_once(Case(seed))
            if plain.passed:
                return True, f"found {where}: {finding(planted)}"
            why = f"{finding(plain)}; logs and data: {plain.directory}"
            return False, f"FAILED {where}: it also fails without the bug: {why}"
        return False, f"MISSED {bug}: {runs} runs from --seed {self.first_seed}"


def find_bugs(simulator: Simulator, bugs: list[str], first_seed: int, count: int) -> bool:
    """Prints a line for each of these bugs, or of all. Returns whether each was found."""
    search = Search(simulator, first_seed, count)
    known = search.bugs(KNOWN, first_seed)
    if unknown := [bug for bug in bugs if bug not in known]:
        sys.exit(f"tests/sim/run: there is no bug {unknown[0]}; choose from {', '.join(known)}")

    def find(bug: str) -> bool:
        is_found, line = search.find(bug)
        print(line, flush=True)
        return is_found

    with ThreadPoolExecutor(simulator.cpus.qsize()) as pool:
        return all(list(pool.map(find, bugs or known)))
