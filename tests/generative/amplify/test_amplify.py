"""Tries to make one request cost a node too much memory, or delay its other clients.

No case is written for a particular command. `plan` asks the server for its rows, finds arguments
that each accepts, and amplifies them. `sweep` runs the cases, and `measure` takes the figures.
`fixtures` explains the keys `1`, `2` and `3` in the descriptions of findings. `spread_cases`
repeats cases in a spread keyspace.

`sized_values`, `sized_calls` and `sized_cases` define cases of the same rows on small, medium and
largest values, and on long collections. `full_sweep` runs them on a full node.

The default run has every row, with a fixed selection of its cases, and --exhaustive has all cases.
The server names the rows, so they are one test. `--cases="WORD..."` selects among them:

    NAME...          only these rows: `sort`, `xinfo`, `xinfo.stream`, `grpc.txn`, `lua.string.rep`,
                     `grpc`, `lua`, `busy-scripts`
    --spread         only the cases in a spread keyspace
    --full           only the cases on a full node, and the rows `expire-time`, `forwarded-replies`
                     and `old-log`; the last only with --exhaustive or by name
    --full --size S  only one size: small, numerous, medium, largest, long or longest
    --verbose        also prints each request with its figures; pytest's -s shows them at once

$LARDER_OLD_BIN names a binary of release 0.5 for `old-log`. Without it, that is built.
"""

import argparse
import os
from pathlib import Path

import busy_scripts
import full_expire
import full_forward
import full_sweep
import spread_cases
from case import Case
from exceptions import ONLY_SPREAD
from fixtures import KINDS
import pytest
from harness.installation import Installation
from plan import Plan, sampled
from report import Report
from sized_cases import SizedCase
from sized_values import SIZES
from sweep import Sweep

pytestmark = pytest.mark.optimized

#: Through a follower, the default run has one of so many core cases on these kinds of value.
FOLLOWER_SAMPLE, FOLLOWER_KINDS = 20, ("string", "list")


def parse(words: str, is_exhaustive: bool) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="--cases", exit_on_error=False)
    parser.add_argument("--spread", action="store_true", help="only in a spread keyspace")
    parser.add_argument("--full", action="store_true", help="only on a full node")
    sizes = [size.name for size in SIZES]
    parser.add_argument("--size", action="append", choices=sizes, help="on a full node, only these")
    parser.add_argument("--verbose", action="store_true", help="print each request")
    parser.add_argument("rows", nargs="*", type=str.lower, help="only these rows")
    return parser.parse_args(words.split(), argparse.Namespace(exhaustive=is_exhaustive))


def run(options: argparse.Namespace, binary: str, home: Path, report: Report) -> None:
    def is_selected(row: str) -> bool:
        return not options.rows or any(f"{row}.".startswith(f"{one}.") for one in options.rows)

    # A named row gets all its cases, so that a finding of any run can be repeated.
    has_all_cases = options.exhaustive or bool(options.rows)

    def on_follower(case: Case, kind: str) -> bool:
        is_sampled = kind in FOLLOWER_KINDS and case.rank % FOLLOWER_SAMPLE == 0
        return case.is_core and not case.takes_detour and (has_all_cases or is_sampled)

    def is_planned(row: str) -> bool:
        is_needed = has_all_cases or not options.spread or row in spread_cases.SPLIT
        return is_selected(row) and is_needed and row not in ONLY_SPREAD

    def on_full_node(case: SizedCase) -> bool:
        has_size = not options.size or case.size.name in options.size
        return has_size and (has_all_cases or full_sweep.is_sampled(case))

    if not options.spread:
        full_sweep.run(binary, home / "full", report, is_selected, on_full_node)
        if is_selected(full_expire.TIME_ROW) and not options.size:
            full_expire.check_time(binary, home / "full", report)
        if is_selected(full_forward.ROW) and not options.size:
            full_forward.check(binary, home / "forward", report)
        if is_selected(full_expire.OLD_LOG_ROW) and not options.size and has_all_cases:
            full_expire.check_old_log(binary, home / "full", report)
    if options.full:
        return
    with Installation(binary, home / "shards", [1, 1]) as installation:
        sweep = Sweep(installation, report, options.exhaustive, has_all_cases)
        plan = Plan(sweep, is_planned)
        report.progress(f"discovered {sum(map(len, plan.cases.values()))} cases")
        # Discovery has changed settings, and left sessions and locks.
        sweep.restart()
        selected = plan.cases if has_all_cases else sampled(plan.selection())
        for kind in [] if options.spread else KINDS:
            sweep.run(kind, selected[kind.name])
    with Installation(binary, home / "spread", [1, 1, 1]) as installation:
        plan.sweep = Sweep(installation, report, options.exhaustive, has_all_cases)
        spread_cases.run(plan, is_selected)
    if options.spread:
        return
    with Installation(binary, home / "replicas", [3]) as installation:
        if is_selected(busy_scripts.ROW):
            busy_scripts.run(installation, report)
        plan.sweep = sweep = Sweep(installation, report, options.exhaustive, has_all_cases)
        for kind in KINDS:
            cases = [case for case in plan.cases[kind.name] if on_follower(case, kind.name)]
            sweep.run(kind, [case.with_detour() for case in cases])


def with_large_heap() -> list[str]:
    """Otherwise glibc maps each large value anew, which takes a third of the clients' time."""
    return ["env", f"MALLOC_MMAP_THRESHOLD_={32 << 20}", f"MALLOC_TRIM_THRESHOLD_={1 << 30}"]


@pytest.mark.lane("amplify", command=with_large_heap)
def test_amplify(
    pytestconfig: pytest.Config, is_exhaustive: bool, binary: str, fast_home: Path
) -> None:
    if not os.access("/proc/self/clear_refs", os.W_OK):
        pytest.skip("it reads peak memory from Linux's /proc")
    options = parse(pytestconfig.option.cases, is_exhaustive)
    report = Report(options.verbose)
    try:
        run(options, binary, fast_home, report)
        for name in options.rows:
            rows = [*report.rows, *report.skipped]
            if not any(f"{row}.".startswith(f"{name}.") for row in rows):
                report.fail(name, "[no row] the server has no such row. See test_amplify.py.")
        report.summarize()
    finally:
        # A timeout is retried, so it must not hide a finding.
        assert not report.failed_rows(), f"findings in {' '.join(report.failed_rows())}"
