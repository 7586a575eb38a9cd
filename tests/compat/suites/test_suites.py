"""Runs one suite on Larder and on Redis, and compares the results with differences.toml.

    judge.py NAME FOLDER
"""

import json
import os
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path

from harness.timeouts import EXIT_CODE, TimedOut, run_test

HERE = Path(__file__).resolve().parent
LIMIT = 1800  # seconds for a suite
ONLY = os.environ.get("SUITES_ONLY", "")
# A test that fails on both servers shows nothing, so a broken set-up must not pass.
LEAST_SHARE = 0.95  # of the tests that ran on Redis must pass there

# The suite reaches only its own servers. The shell is process 1: it reaps orphans, and all
# processes end with it.
ISOLATED = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
ISOLATED += ["bash", "-ec", 'ip link set lo up; "$@"; exit', "bash"]


def run(name: str, folder: str, home: Path) -> list[dict]:
    """The results on Larder and on Redis. The two run at once, because they mostly wait."""
    runs = {}
    try:
        for server in ("Larder", "Redis"):
            (home / server).mkdir()
            command = [sys.executable, HERE / "suites.py", name, folder, server, home / server]
            runs[server] = subprocess.Popen([*ISOLATED, *command], stdin=subprocess.DEVNULL)
        for server, process in runs.items():
            if process.wait(LIMIT) == EXIT_CODE:
                raise TimedOut(f"{server} did not start")
            assert process.returncode == 0, f"the run on {server} ended with {process.returncode}"
    finally:
        for process in runs.values():
            process.kill()
            process.wait()
    return [json.loads((home / server / "results.json").read_text()) for server in runs]


def having(outcome: str, results: dict) -> set[str]:
    return {test for test, (found, _) in results.items() if found == outcome}


def innermost(tests: set[str]) -> set[str]:
    """Without the tests of Go that have a subtest among them."""
    return {test for test in tests if not any(other.startswith(f"{test}/") for other in tests)}


def judge(name: str, larder: dict, redis: dict, listed: dict[str, str]) -> list[str]:
    """Prints the summary, and returns what is wrong."""
    passed, expected = having("passed", larder), having("passed", redis)
    different, failed = innermost(expected - passed), innermost(having("failed", redis))
    print(f"{name}: {len(expected)} tests pass on Redis, and {len(expected & passed)} on Larder")
    for test in sorted(failed):
        print(f"  fails on {'Redis only' if test in passed else 'both'}: {test}")
    for test in sorted(different & listed.keys()):
        print(f"  passes on Redis only: {test}: {listed[test]}")

    wrong = []
    if not expected or len(expected) < LEAST_SHARE * (len(expected) + len(failed)):
        wrong.append("too few tests pass on Redis")
    for test in sorted(different - listed.keys()):
        outcome, said = larder.get(test, ("has no result", ""))
        lines = said.splitlines()
        lines = lines if len(lines) <= 60 else [*lines[:30], "...", *lines[-30:]]
        print(f"--- {test}", *(f"    | {line[:300]}" for line in lines), sep="\n")
        wrong.append(f"{test} passes on Redis and is not listed, but on Larder: {outcome}")
    wrong += [f"{test} is listed, but passes on Larder" for test in sorted(passed & listed.keys())]
    if not ONLY:
        ran = expected | having("failed", redis)
        wrong += [f"{test} is listed, but did not run" for test in sorted(listed.keys() - ran)]
    return wrong + [f"{test} is listed without a reason" for test in listed if not listed[test]]


def main() -> None:
    name, folder = sys.argv[1:]
    listed = tomllib.loads((HERE / "differences.toml").read_text())[name]
    begun = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="larder-suite-") as home:
        larder, redis = run(name, folder, Path(home))
    wrong = judge(name, larder, redis, listed)
    print(f"{name} took {time.monotonic() - begun:.0f} s", flush=True)
    if wrong:
        sys.exit("\n".join(f"FAILED: {name}: {line}" for line in wrong))


if __name__ == "__main__":
    run_test(main)
