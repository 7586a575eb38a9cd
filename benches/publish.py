"""Measures all published figures again, and rewrites them. Takes some 15 minutes after the builds.

compare: benches/compare/run --docs writes its tables to docs/benchmarks.md, its summary to
README.md, and the charts docs/compare.svg and docs/zones.svg. Its --help says how it finds etcd,
Redis and Valkey.

large-values: the output of benches/large_values.py goes to docs/benchmarks.md.

shards: the results of a short benches/shards/run go to docs/benchmarks.md.

Without --pgo or --plain, packages/binary builds the binary of a release first. Stop all other work
on the host meanwhile.
"""

import argparse
import json
import os
import subprocess
import sys
import textwrap
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs" / "benchmarks.md"
END = "<!-- end of what it writes -->\n"

SHARD_PARTS = ["steady", "collections", "hop", "spread"]
# Smaller than the defaults of benches/shards/run, so that this part takes under two minutes.
SHARD_SIZES = {
    "megabytes": 20,
    "jobs": 100_000,
    "members": 100_000,
    "seconds-before": 2,
    "rounds": 3,
    "turn-ms": 300,
}
# Where the clients of the part `hop` connect.
NODES = {
    "leader": "the owner's leader",
    "owner": "the owner's nodes",
    "other_shard": "another shard",
}


class Failure(Exception):
    """A part has no results."""


def output(*command: str | Path, env: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, env=env, stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.strip()


def insert(name: str, text: str) -> None:
    """Replaces the generated block with this name, as benches/compare/files.rs does."""
    begin = f"<!-- written by benches/publish: {name} -->\n"
    before, _, rest = PAGE.read_text().partition(begin)
    _, end, after = rest.partition(END)
    if not end:
        raise Failure(f"{PAGE} has no place for the results; put these lines there:\n{begin}{END}")
    PAGE.write_text(f"{before}{begin}\n{text}\n\n{END}{after}")


def table(columns: Sequence[str], labels: int, rows: Sequence[Sequence[str]]) -> str:
    """A Markdown table. The first `labels` columns have words, and the others have numbers."""
    rule = ["---"] * labels + ["---:"] * (len(columns) - labels)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [columns, rule, *rows])


def conditions(options: argparse.Namespace, *more: str) -> str:
    build = "without PGO" if options.plain else "with PGO"
    release = f"{output(options.larder, '--version')} {build}"
    facts = [f"{datetime.now(UTC):%Y-%m-%d}", f"{len(os.sched_getaffinity(0))} cores", release]
    return textwrap.fill(f"Conditions: {', '.join([*facts, *more])}.", 100)


def valkey() -> str:
    return os.environ.get("VALKEY") or output(ROOT / "tests/tools/newer-redis", "valkey")


def compare(options: argparse.Namespace) -> None:
    command: list[str | Path] = [ROOT / "benches/compare/run", "--docs", "--larder", options.larder]
    command += ["--plain"] if options.plain else []
    for flag in ("driver", "rounds", "seconds", "cache-mib"):
        if value := getattr(options, flag.replace("-", "_")):
            command += [f"--{flag}", value]
    subprocess.run(command, env=os.environ | {"VALKEY": valkey()}, check=True)


def large_values(options: argparse.Namespace) -> None:
    # The usual temporary directory may be in memory, where a sync costs nothing.
    (scratch := ROOT / "target").mkdir(exist_ok=True)
    server, env = valkey(), os.environ | {"TMPDIR": str(scratch)}
    lines = output(
        sys.executable, ROOT / "benches/large_values.py", options.larder, server, env=env
    )
    print(lines)
    release = output(server, "--version").partition("v=")[2].split()[0]
    insert("large values", f"{conditions(options, f'valkey {release}')}\n\n```text\n{lines}\n```")


def hop_table(hop: dict[str, Any]) -> str:
    rows = []
    for name, results in hop.items():
        protocol, command = name.split("_")
        workload = f"gRPC {command.title()}" if protocol == "grpc" else command.upper()
        for nodes, label in NODES.items():
            rate, p50, p99 = (results["medians"][nodes][key] for key in ("ops_per_s", "p50", "p99"))
            rows.append([workload, label, f"{rate:.0f}", f"{p50:.1f}", f"{p99:.1f}"])
            workload = ""
    return table(["workload", "clients connect to", "ops/s", "p50 ms", "p99 ms"], 2, rows)


def move_table(report: dict[str, Any]) -> str:
    keyspace = f"keyspace of {SHARD_SIZES['megabytes']} MB"
    moves = {
        f"Move a {keyspace}, paced clients": report["steady"],
        f"Move a queue of {SHARD_SIZES['jobs']:,} jobs": report["collections"]["queue"],
        f"Move a set of {SHARD_SIZES['members']:,} members": report["collections"]["set"],
        f"Spread a {keyspace}": report["spread"]["spread"],
        "Gather it on one shard": report["spread"]["move"],
    }
    figures = {
        "seconds": "{seconds:.1f}",
        "ops/s before": "{operations_per_s_before:.0f}",
        "ops/s during": "{operations_per_s_during:.0f}",
        "max ms before": "{longest_wait_before_ms:.0f}",
        "max ms during": "{longest_wait_ms:.0f}",
        "errors": "{errors}",
    }
    rows = [[name, *(it.format(**seen) for it in figures.values())] for name, seen in moves.items()]
    return table(["operation", *figures], 1, rows)


def shards(options: argparse.Namespace) -> None:
    (path := ROOT / "target/shards/report.json").unlink(missing_ok=True)
    flags = [f"--only={part}" for part in SHARD_PARTS]
    flags += [f"--{name}={size}" for name, size in SHARD_SIZES.items()]
    # Its exit code is also 1 if a target is missed. Such results are published, too.
    env = os.environ | {"LARDER_BIN": options.larder}
    subprocess.run([ROOT / "benches/shards/run", *flags], env=env, check=False)
    report = json.loads(path.read_text()) if path.exists() else {}
    if missing := [part for part in SHARD_PARTS if part not in report]:
        raise Failure(f"benches/shards/run has no results of {', '.join(missing)}; see above")
    slices = f"medians of {SHARD_SIZES['rounds']} slices of {SHARD_SIZES['turn-ms']} ms"
    insert("hop", f"{conditions(options, slices)}\n\n{hop_table(report['hop'])}")
    insert("moves", move_table(report))


PARTS = {"compare": compare, "large-values": large_values, "shards": shards}


def binary(path: str) -> str:
    if not (os.path.isfile(path) and os.access(path, os.X_OK)):
        raise argparse.ArgumentTypeError(f"{path} is not an executable file")
    return os.path.abspath(path)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "benches/publish", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    builds = parser.add_mutually_exclusive_group()
    for group, flag, text in [
        (builds, "--pgo", "measure this binary, which packages/binary has built"),
        (builds, "--plain", "measure this binary, which `cargo build --release` has built"),
        (parser, "--driver", "use this build of benches/compare/main.rs, and build none"),
    ]:
        group.add_argument(flag, type=binary, metavar="BINARY", help=text)
    parser.add_argument("--only", action="append", choices=PARTS, help="may be repeated")
    parser.add_argument("--rounds", metavar="N", help="slices per system in the part compare (10)")
    parser.add_argument("--seconds", metavar="N", help="the length of such a slice (0.5)")
    parser.add_argument("--cache-mib", metavar="N", help="the size of the full cache there (128)")
    return parser.parse_args()


def main() -> None:
    options = parse()
    try:
        options.larder = options.pgo or options.plain or output(ROOT / "packages/binary")
    except subprocess.CalledProcessError:
        sys.exit("benches/publish: the binary of a release cannot be built; see above")
    failed = []
    for name in options.only or PARTS:
        begun = time.monotonic()
        try:
            PARTS[name](options)
            print(f"benches/publish: {name} took {time.monotonic() - begun:.0f} s", file=sys.stderr)
        except (Failure, OSError, subprocess.CalledProcessError) as error:
            print(f"benches/publish: the part {name} failed: {error}", file=sys.stderr)
            failed.append(f"--only {name}")
    if failed:
        sys.exit(f"benches/publish: some figures are stale; repeat with {' '.join(failed)}")


if __name__ == "__main__":
    main()
