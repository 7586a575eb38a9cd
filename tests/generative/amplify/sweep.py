"""Runs cases at growing sizes, and judges their figures.

A request at its full size may work until its deadline, and thousands of those take hours. So a case
starts small, and grows until it takes `Sweep.target_ms` of CPU time. It grows beyond that only
while its memory or the waits of the probes grow with it. Work that yields and keeps its budget ends
there, and work that does not soon passes a bar.
"""

import time
from collections import Counter
from dataclasses import replace

from case import FULL_SIZE, MIDDLE_SIZE, STALLED_CLIENTS, Case
from exceptions import ATOMIC_WRITE_MS, is_write
from fixtures import KEYSPACE, MB, Kind, Store
from harness.installation import CPUS, Installation
from harness.resp import ReplyError
from measure import Figures, create_probes, measure
from report import MEMORY_BAR_MB, TIME_BARS_MS, Report

#: The growth of memory, and the wait of a probe, from which a case may grow beyond its target.
NOTABLE_MB, NOTABLE_MS = 24, 15
#: Replies from this size on are also requested by clients that do not read.
LARGE_REPLY_BYTES = 4 * MB
#: The default run has one of so many of these cases, because each takes more than a second.
STALLED_SAMPLE = 5
#: The speed of a shared machine varies, so the least wait of up to three runs counts. A wait of ten
#: times the bar is no noise.
RUNS, BEYOND_NOISE = 3, 10
#: After so many findings of one way and probe, the run has failed, and repeats no further ones.
CONFIRMED = 5


class Sweep:
    """Runs cases on an installation, which it restarts if a case breaks a node."""

    def __init__(
        self, installation: Installation, report: Report, is_exhaustive: bool, has_all_cases: bool
    ):
        self.installation, self.report, self.has_all_cases = installation, report, has_all_cases
        self.target_ms = 400 if is_exhaustive else 40
        self.confirmed = Counter()
        self.connect()

    def connect(self) -> None:
        self.probes = create_probes(self.installation)
        self.store = Store(self.installation.owner.address())
        self.store.load_code()

    def restart(self) -> None:
        kind = self.store.kind
        for probe in self.probes:
            probe.socket.close()
        self.store.client.close()
        self.installation.stop()
        self.installation.start()
        self.connect()
        self.store.load(kind)

    def run(self, kind: Kind, cases: list[Case]) -> dict[Case, Figures]:
        """Returns the run with the largest reply of each case."""
        largest: dict[Case, Figures] = {}
        if not cases:
            return largest
        self.store.load(kind)
        for case in cases:
            size, figures = self.climb(case)
            largest[case] = figures
            if figures.reply_bytes >= LARGE_REPLY_BYTES and not case.takes_detour:
                self.stall(case, size, figures)
        where = "spread" if self.installation.is_spread else f"beside {self.installation.detour}"
        self.report.progress(f"{len(cases)} cases on {kind.name}, {where}")
        return largest

    def stall(self, case: Case, size: int, figures: Figures) -> None:
        """Repeats a case with clients that do not read. The default run has a sample of these."""
        is_enough = figures.reply_bytes * STALLED_CLIENTS > MEMORY_BAR_MB * MB
        case = replace(case, is_stalled=True, way="clients that do not read")
        for one in case, case.with_detour():
            if self.has_all_cases or (is_enough and one.rank % STALLED_SAMPLE == 0):
                self.report.cases += 1
                self.judge(one, size, self.once(one, size))

    def climb(self, case: Case) -> tuple[int, Figures]:
        """Runs a case at growing sizes. Returns the run with the largest reply."""
        self.report.cases += 1
        size, earlier = case.first_size if case.has_size else FULL_SIZE, Figures()
        largest, least_mb, grown_mb = (size, earlier), float("inf"), 0.0
        while True:
            figures = self.once(case, size)
            if figures.reply_bytes > largest[1].reply_bytes:
                largest = (size, figures)
            # Since the first run, because the allocator keeps freed memory for a moment.
            least_mb = min(least_mb, figures.peak_mb - figures.growth_mb)
            grows = figures.peak_mb - least_mb > max(NOTABLE_MB, 1.3 * grown_mb)
            grown_mb = figures.peak_mb - least_mb
            blocks = any(
                ms > max(min(TIME_BARS_MS[probe], figures.cost_ms) / 2, NOTABLE_MS)
                and ms > 1.5 * earlier.waits.get(probe, 0)
                for probe, ms in figures.waits.items()
            )
            # A write stops growing at the usual bars, too.
            is_late = any(ms > TIME_BARS_MS[probe] for probe, ms in figures.waits.items())
            factor = self.target_ms / max(figures.cost_ms, 0.01)
            if grows or (blocks and not is_late):
                factor = max(factor, 4)
            is_last = size == FULL_SIZE or factor < 1.5 or (is_late and not grows)
            if is_last or figures.error or figures.peak_mb >= MEMORY_BAR_MB:
                self.judge(case, size, figures)
                return largest
            ceiling = MIDDLE_SIZE if size < MIDDLE_SIZE else FULL_SIZE
            size, earlier = min(ceiling, round(size * factor)), figures

    def once(self, case: Case, size: int) -> Figures:
        begun = time.monotonic()
        try:
            self.store.prepare(case.fixture)
        except (OSError, ReplyError) as error:
            print(f"restarting the nodes, because the repair of the fixtures failed: {error}")
            self.restart()
            self.store.prepare(case.fixture)
        installation = self.installation
        node = installation.other if case.takes_detour else installation.owner
        # Reads come from a client for each thread of the node. Writes would only conflict.
        clients = CPUS if case.has_size and size > case.first_size and not case.writes else 1
        clients = STALLED_CLIENTS if case.is_stalled else clients
        involved = installation.nodes if installation.is_spread else (node, installation.owner)
        probes = [probe for probe in self.probes if probe.node in involved]
        start = case.build(size)
        figures = measure(
            installation.nodes, probes, lambda: start(node, clients, not case.is_stalled)
        )
        if case.writes:
            self.store.mark_written()
        if figures.error and "has ended" in figures.error:
            print(installation.logs())
        # Leftover memory or work would count against the next case.
        if figures.error or figures.peak_mb >= MEMORY_BAR_MB:
            self.restart()
        self.report.ran(self.describe(case, size), figures, time.monotonic() - begun)
        return figures

    def late(self, case: Case, figures: Figures) -> dict[str, float]:
        """The probes that have passed their bars, each with its wait as a multiple of the bar."""
        bars = dict.fromkeys(TIME_BARS_MS, ATOMIC_WRITE_MS) if is_write(case) else TIME_BARS_MS
        return {probe: ms / bars[probe] for probe, ms in figures.waits.items() if ms > bars[probe]}

    def judge(self, case: Case, size: int, figures: Figures) -> None:
        """Reports a run. A wait is measured again; memory and errors are not."""
        runs = 1
        while runs < RUNS and not figures.error and figures.peak_mb < MEMORY_BAR_MB:
            late = self.late(case, figures).items()
            if not any(
                times < BEYOND_NOISE and self.confirmed[case.way, probe] < CONFIRMED
                for probe, times in late
            ):
                break
            again, runs = self.once(case, size), runs + 1
            again.waits = {p: min(ms, again.waits.get(p, 0)) for p, ms in figures.waits.items()}
            figures = again
        late = list(self.late(case, figures))
        self.confirmed.update((case.way, probe) for probe in late)
        self.report.note_worst(self.describe(case, size), figures, is_write(case))
        self.report.judged(case.row, case.way, self.describe(case, size), figures, late, runs)

    def describe(self, case: Case, size: int) -> str:
        parts = [case.text.replace("{n}", str(size))]
        if self.store.kind is not KEYSPACE:
            parts.append(f"key 1 is {self.store.kind.name}/{case.fixture}")
        if self.installation.is_spread:
            parts.append("in a spread keyspace")
        if case.is_stalled:
            parts.append(f"{STALLED_CLIENTS} clients that do not read")
        if case.takes_detour:
            parts.append(f"through {self.installation.detour}")
        return "; ".join(parts)
