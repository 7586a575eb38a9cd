"""Runs the sized cases on a full node, and judges them.

The node must stay below its memory limit, and reply to every client. It may refuse a case, unless
`SizedCase.must_succeed`. After a series of cases it is killed, and must replay all their entries
within the limit, too.
"""

import re
import shutil
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from pathlib import Path

import prompt_clients
import sized_calls
from exceptions import ONLY_SPREAD, SKIPPED
from full_node import LIMIT_MIB, FullNode
from harness.resp import ReplyError
from harness.timeouts import TimedOut, eventually
from report import Report
from sized_cases import ALL_KEYS, ALL_KEYS_AND_WRITE, ALONE, CROWD_AND_WRITE, SizedCase, cases
from sized_values import LARGEST, LONGEST, MEDIUM, NUMEROUS, SIZES, SMALL

#: The row under which a failed restart is reported.
REPLAY_ROW = "replay"
#: A series ends at this size of the log. A node writes a snapshot at 1/8 of its disk.
SERIES_BYTES = 2 << 30
#: Tiny elements replay slowly, so their series ends earlier. Filling the node takes half of this.
LONG_SERIES_BYTES = 640 << 20
#: The node is killed at this peak, before it exhausts the host.
KILL_MIB = 1500
PROGRESS_SECONDS = 15
#: The default run has these cases, and one of `SAMPLE` others on the same values.
ALWAYS = {
    ("string", MEDIUM): ("expire", ALL_KEYS_AND_WRITE),
    ("string", NUMEROUS): ("expire", ALL_KEYS),
    ("string", LARGEST): ("grpc.touch", ALL_KEYS_AND_WRITE),
    ("hash", LARGEST): ("hget", CROWD_AND_WRITE),
    ("set", LONGEST): ("sinterstore", ALONE),
    ("zset", LONGEST): ("zdiff", ALONE),
}
SAMPLE = 120
#: One node and its clients mostly wait for each other, so `NODES` share a run of `MANY` cases.
NODES, MANY = 2, 1000
NODE_ERRORS = (OSError, ReplyError, TimedOut)


def is_sampled(case: SizedCase) -> bool:
    call = case.call
    if always := ALWAYS.get((call.kind, case.size)):
        return call.is_main and ((call.row, case.form) == always or case.rank % SAMPLE == 0)
    return call.is_main and case.size is SMALL and case.form == ALONE


class FullSweep:
    def __init__(self, node: FullNode, report: Report) -> None:
        self.node, self.report = node, report
        #: The cases whose entries are in the node's log.
        self.series: list[SizedCase] = []
        self.series_bytes = min(SERIES_BYTES, shutil.disk_usage(node.home).total // 12)
        #: How many cases got each error, and the first of them.
        self.refusals: Counter[str] = Counter()
        self.examples: dict[str, str] = {}

    def run(self, numbered: Iterator[tuple[int, SizedCase]], total: int) -> None:
        reported = time.monotonic()
        for number, case in numbered:
            is_fit = self.run_case(case)
            most_bytes = LONG_SERIES_BYTES if case.size.is_long else SERIES_BYTES
            if not is_fit or self.node.disk_bytes() > min(most_bytes, self.series_bytes):
                self.replay()
            if time.monotonic() > reported + PROGRESS_SECONDS or number == total:
                reported = time.monotonic()
                self.report.progress(f"{number} of {total} on a full node: {case.text}")
        if self.series:
            self.replay()
        for error, count in self.refusals.most_common():
            print(f"refused: {count:4} {error} (as in {self.examples[error]})")

    def prepare(self, case: SizedCase) -> None:
        node, call = self.node, case.call
        last = self.series[-1] if self.series else None
        is_same_data = (node.kind, node.size) == (call.kind, case.size)
        if not is_same_data or node.used_keys:
            keeps_changes = last is not None and last.call.row == call.row
            # The node may still be busy with the last case.
            eventually(
                "the node to be filled",
                lambda: node.has_ended() or not node.fill(call.kind, case.size, keeps_changes),
            )
        node.send(case.setup())
        if call.writes or case.form.beside_write:
            node.used_keys = max(node.used_keys, case.keys if call.writes else 1)

    def run_case(self, case: SizedCase) -> bool:
        """Runs and reports a case. Returns whether the node is fit for the next one."""
        node, report, row = self.node, self.report, case.call.row
        report.rows.setdefault(row, True)
        report.cases += 1
        report.runs += 1
        outcome, faults = prompt_clients.Outcome(), []
        begun = prepared = time.monotonic()
        try:
            self.prepare(case)
            prepared = time.monotonic()
            if (peak := node.peak_mib()) >= LIMIT_MIB:
                faults.append(f"{peak:.0f} MiB before the case, while the node is filled")
            node.owner.reset_peak()
            outcome = prompt_clients.send(node.owner, case)
            # A write that has timed out may still be applied.
            eventually("a read", lambda: node.has_ended() or node.client.call("EXISTS", 1) >= 0)
        except NODE_ERRORS as error:
            faults.append(f"another client fails: {error}")
        self.series.append(case)
        faults += self.node_faults("on a full node", case.text)
        is_fit = not faults and not outcome.unanswered
        if outcome.closed:
            faults.append(f"{outcome.closed} prompt clients are closed")
        if outcome.unanswered:
            faults.append(f"{outcome.unanswered} clients get no reply")
        if outcome.errors and case.must_succeed:
            faults.append("the case must succeed")
        if any("a bug in Larder" in error for error in outcome.errors):
            faults.append("the node reports a bug")
        if faults:
            report.fail(row, f"[full] {case.text}\n    {'; '.join(faults + outcome.errors[:1])}")
        for error in {re.sub(r"'.*'|\d+", "_", error)[:130] for error in outcome.errors}:
            self.refusals[error] += 1
            self.examples.setdefault(error, case.text)
        if report.is_verbose:
            print(
                f"{prepared - begun:.3f} + {time.monotonic() - prepared:.3f} s {case.text}: peak "
                f"{node.peak_mib():.0f} MiB, reply {outcome.reply_bytes:,} {outcome.errors[:1]}"
            )
        return is_fit

    def node_faults(self, when: str, text: str) -> list[str]:
        if self.node.has_ended():
            return [f"the node has ended, or was killed at {KILL_MIB} MiB\n{self.node.logs()}"]
        peak, name = self.node.peak_mib(), f"peak memory {when}, MiB"
        self.report.worst[name] = max(self.report.worst.get(name, (0, "")), (peak, text))
        return [f"peak {peak:.0f} MiB"] * (peak >= LIMIT_MIB)

    def replay(self) -> None:
        """Ends a series: kills and restarts the node, and then replaces it by an empty one."""
        node, faults, begun = self.node, [], time.monotonic()
        rows = " ".join(dict.fromkeys(case.call.row for case in self.series))
        text = f"the log up to {self.series[-1].text}"
        self.report.rows.setdefault(REPLAY_ROW, True)
        try:
            if not node.has_ended() and node.snapshots():
                print(f"a snapshot shortens the replay of {text}")
            node.crash_and_restart()
        except NODE_ERRORS as error:
            faults.append(f"the node does not restart: {error}")
        if faults := faults + self.node_faults("in a replay", text):
            self.report.fail(REPLAY_ROW, f"[full] {text}\n    {'; '.join(faults)}; rows: {rows}")
        if self.report.is_verbose:
            print(f"{time.monotonic() - begun:.3f} s replay: peak {node.peak_mib():.0f} MiB")
        self.series = []
        node.stop()
        node.start()


@contextmanager
def memory_guard(node: FullNode) -> Iterator[None]:
    is_over = threading.Event()

    def watch() -> None:
        while not is_over.wait(0.1):
            with suppress(OSError):  # The node is restarting.
                if node.peak_mib() > KILL_MIB:
                    node.owner.process.kill()

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield
    finally:
        is_over.set()


def run(
    binary: str,
    home: Path,
    report: Report,
    is_selected: Callable[[str], bool],
    is_wanted: Callable[[SizedCase], bool],
) -> None:
    def is_sent(row: str) -> bool:
        if is_selected(row) and row in SKIPPED:
            report.skipped[row] = SKIPPED[row]
        return is_selected(row) and row not in SKIPPED and row not in ONLY_SPREAD

    with FullNode(binary, home) as node:
        found = sized_calls.discover(node.owner, is_sent)
    for row, calls in found.items():
        report.check_found(row, bool(calls))
    every = [case for calls in found.values() for call in calls for case in cases(call)]
    selected = sorted(
        filter(is_wanted, every), key=lambda case: (SIZES.index(case.size), case.call.kind)
    )
    report.progress(f"discovered {len(every)} cases for a full node, and selected {len(selected)}")
    # The cases of a row stay together, because they reuse each other's keys.
    rows = groupby(enumerate(selected, 1), key=lambda pair: pair[1].call.row)
    waiting = deque([*row] for _, row in rows)

    def take() -> Iterator[tuple[int, SizedCase]]:
        with suppress(IndexError):
            while True:
                yield from waiting.popleft()

    def sweep(node: FullNode) -> None:
        with memory_guard(node):
            FullSweep(node, report).run(take(), len(selected))

    with ExitStack() as stack:
        homes = (home / str(number) for number in range(NODES if len(selected) > MANY else 1))
        stack.callback(shutil.rmtree, home, ignore_errors=True)
        nodes = [stack.enter_context(FullNode(binary, one)) for one in homes]
        pool = stack.enter_context(ThreadPoolExecutor(len(nodes)))
        stack.callback(waiting.clear)
        list(pool.map(sweep, nodes))
