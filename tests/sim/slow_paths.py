"""Counts the runs that reach the slow path of each threshold (crates/base/src/threshold.rs)."""

import re
from collections import Counter
from pathlib import Path

DECLARATION = re.compile(r"\bconst (\w+) =[^;]*\bat least\b")
MACRO = Path("crates/base/src/threshold.rs")
# The thresholds whose slow paths only tests of real processes reach, and why.
NOT_SIMULATED = {
    "service::placement::mover::LEAST_STEP_BYTES": "no node has a memory limit",
}


def declared() -> set[str]:
    """Each threshold with its module, but without its crate."""
    names = set()
    for root in [Path("src"), *Path("crates").glob("*/src")]:
        for file in set(root.rglob("*.rs")) - {MACRO}:
            parts = file.relative_to(root).with_suffix("").parts
            module = [part for part in parts if part != "mod"]
            for name in DECLARATION.findall(file.read_text(encoding="utf-8")):
                names.add("::".join([*module, name]))
    return names


def read(file: Path) -> set[str]:
    """The thresholds that the nodes of one run have reported."""
    lines = file.read_text(encoding="utf-8").split() if file.exists() else []
    return {line.partition("::")[2] for line in lines}


def report(reached: list[set[str]], *, needs_all: bool) -> bool:
    """Prints in how many runs each slow path was reached, and returns whether that is enough."""
    names, runs = declared(), Counter(name for run in reached for name in run)
    print(f"slow paths, and how many of {len(reached)} runs reached them:")
    for name in sorted(names):
        reason = f" ({NOT_SIMULATED[name]})" if name in NOT_SIMULATED and not runs[name] else ""
        print(f"{runs[name]:8} {name}{reason}")
    if not needs_all:
        return True
    if unknown := sorted(set(NOT_SIMULATED) - names):
        print(f"FAILED: NOT_SIMULATED lists what is no threshold: {', '.join(unknown)}")
    if absent := sorted(names - set(runs) - set(NOT_SIMULATED)):
        print(f"FAILED: these slow paths were never reached: {', '.join(absent)}; raise --hours")
    return not (unknown or absent)
