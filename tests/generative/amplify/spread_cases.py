"""The cases in a keyspace that is spread over three shards, where each node is a proxy.

Keys `1`, `2` and `3` are on different shards, and distinct keys (`<i>`) on all. The node that gets
a request has key `3`, or after a detour key `2`. The probes run on all nodes.
"""

import itertools
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace

from case import Case
from exceptions import ONLY_SPREAD, is_write
from fixtures import ALL_TINY, KEYSPACE, KINDS, LARGE_VALUE, STRING, TINY, Commands, Kind, keys
from harness.installation import SPREAD
from harness.resp import Client
from harness.shards import slot_of
from measure import Figures, measure
from plan import Plan
from report import TIME_BARS_MS
from sweep import RUNS, Sweep
from traffic import Traffic

#: The rows whose work the proxy splits, or whose replies it merges. GET and SET stand for all
#: commands in a pipeline. Other rows come only with all cases, and then with their core cases.
SPLIT = {
    *("get", "set", "mget", "mset", "del", "unlink", "exists", "touch"),
    *("keys", "scan", "dbsize", "randomkey", "flushdb"),
    *("grpc.batch", "grpc.pipeline", "grpc.scan", "grpc.deleteprefix", "grpc.flushkeyspace"),
    "grpc.backup",
}
SPREAD_ROW = "grpc.spreadkeyspace"
#: A hash tag of slot 1.
TAG = next(tag for n in itertools.count() if slot_of(tag := b"{%d}" % n) == 1)
#: The moves are measured in parts of so many seconds, and must end within the longer time.
PART_SECONDS, SPREAD_SECONDS = 0.5, 300


def in_one_slot(count: int) -> Commands:
    """Keys of slot 1 with long names."""
    for first in range(0, count, 500):
        names = (b"%s%04000d" % (TAG, n) for n in range(first, min(first + 500, count)))
        yield ["MSET", *(part for name in names for part in (name, 1))]


def scattered(_: bytes) -> Commands:
    """Keys `100` to `189` have 1 MB each, so each shard has a large part of a reply."""
    yield from keys(b"")
    yield from in_one_slot(2000)
    yield from (["SET", number, LARGE_VALUE] for number in range(100, 190))


#: For requests that read. The repair would not notice a large value that was replaced.
SCATTERED = Kind("scattered", STRING.fixtures, beside=scattered)


class Spreading(Traffic):
    """`larder keyspace spread`, for a part of its time."""

    def __init__(self, process: subprocess.Popen):
        self.process, self.end = process, time.monotonic() + PART_SECONDS

    def is_done(self) -> bool:
        return self.process.poll() is not None or time.monotonic() > self.end

    def close(self) -> None:
        """The command goes on in the next part."""


def measure_spreading(sweep: Sweep) -> Figures:
    """Spreads the keyspace with its data. Returns the worst figures until the last move."""
    installation, worst = sweep.installation, Figures()
    line = [installation.binary, *SPREAD, "--endpoints", installation.owner.endpoint()]
    end = time.monotonic() + SPREAD_SECONDS
    with subprocess.Popen(line, env=installation.env, stderr=subprocess.PIPE, text=True) as process:
        try:
            while process.poll() is None and not worst.error:
                part = measure(installation.nodes, sweep.probes, lambda: Spreading(process))
                waits = {p: max(ms, worst.waits.get(p, 0)) for p, ms in part.waits.items()}
                late = "the moves do not end" if time.monotonic() > end else None
                worst = replace(
                    max(worst, part, key=lambda figures: figures.peak_mb),
                    waits=worst.waits | waits,
                    cost_ms=worst.cost_ms + part.cost_ms,
                    error=part.error or late,
                )
        finally:
            process.kill()
        if process.wait() and not worst.error:
            worst.error = process.stderr.read()
    return worst


def spread_with_data(sweep: Sweep) -> None:
    """The case of SpreadKeyspace that has work to do. A wait is measured again, on new nodes."""
    text, report = f"SpreadKeyspace and its moves; the keys are {SCATTERED.name}", sweep.report
    sweep.store.load(SCATTERED)
    for runs in range(1, RUNS + 1):
        if runs > 1:
            sweep.restart()
        begun, figures = time.monotonic(), measure_spreading(sweep)
        report.ran(text, figures, time.monotonic() - begun)
        late = [probe for probe, ms in figures.waits.items() if ms > TIME_BARS_MS[probe]]
        if figures.error or not late:
            break
    report.cases += 1
    report.note_worst(text, figures)
    report.judged(SPREAD_ROW, "moves", text, figures, late, runs)


def spread(sweep: Sweep, is_measured: bool) -> None:
    installation = sweep.installation
    if is_measured:
        spread_with_data(sweep)
    installation.is_spread = True
    installation.command(installation.owner, *SPREAD)
    client = Client(installation.owner.address("redis-cluster"))
    owners = {primary[1] for _, _, primary in client.call("CLUSTER", "SLOTS")}
    client.close()
    assert len(owners) == len(installation.nodes), f"only these ports have slots: {owners}"
    sweep.report.progress(f"spread the keyspace over {len(owners)} shards")


def crosses_shards(case: Case, kind: Kind) -> bool:
    return kind is KEYSPACE or "<i" in case.text or case.row in ("grpc.scan", "grpc.deleteprefix")


def is_wanted(case: Case, kind: Kind, has_all_cases: bool) -> bool:
    # These scripts declare no keys, so they are refused at their first call.
    if case.way.startswith("script"):
        return False
    if has_all_cases:
        return case.is_core or case.row in SPLIT
    is_typical = case.is_core or case.way in ("pipeline", "repeated arguments")
    is_plain = kind in (STRING, KEYSPACE) and not case.takes_detour
    return case.row in SPLIT and is_plain and is_typical


def check_served(sweep: Sweep, rows: set[str], results: dict[Case, Figures]) -> None:
    """A refusal costs nothing, so a row whose cases are all refused has shown nothing."""
    served = {
        case.row
        for case, figures in results.items()
        if case.way != "MULTI" and figures.reply.startswith(("'*", "':", "'$", "'+", "'OK"))
    }
    for row in sorted(rows - served):
        sweep.report.fail(row, "[not served] a spread keyspace refuses each case across shards")


def run(plan: Plan, is_selected: Callable[[str], bool]) -> None:
    """Runs cases of `plan`, whose sweep has three shards, and those of the rows that need them."""
    sweep, by_kind, crossing = plan.sweep, {SCATTERED.name: []}, set()
    for kind in KINDS:
        for case in plan.cases[kind.name]:
            if is_wanted(case, kind, sweep.has_all_cases):
                reads = case.row in SPLIT and kind in (STRING, KEYSPACE) and not is_write(case)
                by_kind.setdefault((SCATTERED if reads else kind).name, []).append(case)
                if crosses_shards(case, kind):
                    crossing.add(case)
    own_rows = [*filter(is_selected, ONLY_SPREAD)]
    if not own_rows and not any(by_kind.values()):
        return
    spread(sweep, is_measured=SPREAD_ROW in own_rows)
    results = {}
    for kind in SCATTERED, *KINDS:
        results |= sweep.run(kind, by_kind.get(kind.name, []))
    crossed = {case: figures for case, figures in results.items() if case in crossing}
    check_served(sweep, {*filter(is_selected, SPLIT)}, crossed)
    for row in own_rows:
        own = Plan(sweep, row.__eq__, replace(ALL_TINY, beside=lambda _: in_one_slot(TINY)))
        cases = (own.cases if sweep.has_all_cases else own.selection())[KEYSPACE.name]
        kind = replace(KEYSPACE, name="one slot", beside=lambda _: in_one_slot(2000))
        check_served(sweep, {row}, sweep.run(kind, cases))
