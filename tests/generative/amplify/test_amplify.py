"""Tries to make one request cost a node too much memory, or delay its other clients.

No case is written for a particular command. `plan` asks the server for its rows, finds arguments
that each accepts, and amplifies them. `sweep` runs the cases, and `measure` takes the figures.
`fixtures` explains the keys `1`, `2` and `3` in the descriptions of findings. `spread_cases`
repeats cases in a spread keyspace.

`sized_values`, `sized_calls` and `sized_cases` define cases of the same rows on small, medium and
largest values, and on long collections. `full_sweep` runs them on a full node.
"""

import argparse
import os
import signal
import sys
import tempfile
from pathlib import Path

import busy_scripts
import full_expire
import full_forward
import full_sweep
import spread_cases
from case import Case
from exceptions import ONLY_SPREAD
from fixtures import KINDS
from harness.installation import Installation, fast_directory
from plan import Plan, sampled
from report import Report
from sized_cases import SizedCase
from sized_values import SIZES
from sweep import Sweep

#: Through a follower, the default run has one of so many core cases on these kinds of value.
FOLLOWER_SAMPLE, FOLLOWER_KINDS = 20, ("string", "list")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/generative/amplify/run")
    parser.add_argument("--short", action="store_true", help="the default")
    parser.add_argument("--long", action="store_true", help="run all cases")
    parser.add_argument("--spread", action="store_true", help="only in a spread keyspace")
    parser.add_argument("--full", action="store_true", help="only on a full node")
    sizes = [size.name for size in SIZES]
    parser.add_argument("--size", action="append", choices=sizes, help="on a full node, only these")
    parser.add_argument("--verbose", action="store_true", help="print each request")
    parser.add_argument("rows", nargs="*", type=str.lower, help="only these rows")
    return parser.parse_args()


def run(options: argparse.Namespace, home: Path, report: Report) -> None:
    def is_selected(row: str) -> bool:
        return not options.rows or any(f"{row}.".startswith(f"{one}.") for one in options.rows)

    # A named row gets all its cases, so that a finding of any run can be repeated.
    has_all_cases = options.long or bool(options.rows)

    def on_follower(case: Case, kind: str) -> bool:
        is_sampled = kind in FOLLOWER_KINDS and case.rank % FOLLOWER_SAMPLE == 0
        return case.is_core and not case.takes_detour and (has_all_cases or is_sampled)

    def is_planned(row: str) -> bool:
        is_needed = has_all_cases or not options.spread or row in spread_cases.SPLIT
        return is_selected(row) and is_needed and row not in ONLY_SPREAD

    def on_full_node(case: SizedCase) -> bool:
        has_size = not options.size or case.size.name in options.size
        return has_size and (has_all_cases or full_sweep.is_sampled(case))

    binary = os.environ["LARDER_BIN"]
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
        sweep = Sweep(installation, report, options.long, has_all_cases)
        plan = Plan(sweep, is_planned)
        report.progress(f"discovered {sum(map(len, plan.cases.values()))} cases")
        # Discovery has changed settings, and left sessions and locks.
        sweep.restart()
        selected = plan.cases if has_all_cases else sampled(plan.selection())
        for kind in [] if options.spread else KINDS:
            sweep.run(kind, selected[kind.name])
    with Installation(binary, home / "spread", [1, 1, 1]) as installation:
        plan.sweep = Sweep(installation, report, options.long, has_all_cases)
        spread_cases.run(plan, is_selected)
    if options.spread:
        return
    with Installation(binary, home / "replicas", [3]) as installation:
        if is_selected(busy_scripts.ROW):
            busy_scripts.run(installation, report)
        plan.sweep = sweep = Sweep(installation, report, options.long, has_all_cases)
        for kind in KINDS:
            cases = [case for case in plan.cases[kind.name] if on_follower(case, kind.name)]
            sweep.run(kind, [case.with_detour() for case in cases])


def main() -> int:
    options = parse()
    sys.stdout.reconfigure(line_buffering=True)
    # An exception unwinds the installations, which kill their nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    report = Report(options.verbose)
    with tempfile.TemporaryDirectory(prefix="larder-amplify-", dir=fast_directory()) as home:
        run(options, Path(home), report)
    for name in options.rows:
        if not any(f"{row}.".startswith(f"{name}.") for row in [*report.rows, *report.skipped]):
            report.fail(
                name,
                "[no row] the server has no such row. See tests/generative/amplify/run.",
            )
    return 0 if report.finish() else 1


if __name__ == "__main__":
    sys.exit(main())
