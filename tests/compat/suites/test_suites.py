"""Runs the own tests of Redis libraries on Larder and on Redis, and compares the results.

The suites have fixed addresses, so each run gets a network of its own. That needs root.

differences.toml lists each test that passes only on Redis, with the reason. A suite fails if there
is another such test, or if a listed one passes on Larder. $SUITES_ONLY selects tests by a part of
their names, for example `SUITES_ONLY=TestEnqueue tests/pytest --exhaustive -k asynq`.
"""

import json
import os
import subprocess
import tomllib
from pathlib import Path

import pytest
from harness import tools
from harness.timeouts import EXIT_CODE, TimedOut

pytestmark = [pytest.mark.exhaustive, pytest.mark.optimized]

HERE = Path(__file__).resolve().parent
REQUIREMENTS = "tests/compat/suites/requirements.txt"
#: Go modules, their checksums as in go.sum, and their packages. Their go.sum pins what they need.
GO_SUITES = {
    "asynq": (
        "github.com/hibiken/asynq@v0.26.0",
        "h1:1Zxr92MlDnb1Zt/QR5g2vSCqUS03i95lUfqx5X7/wrw=",
        [".", "./internal/rdb"],
    ),
    "centrifuge": (
        "github.com/centrifugal/centrifuge@v0.40.1",
        "h1:F+IRUBPsx4MDR2sU+lMRefV0siaZBinlecXMRByeIQw=",
        ["."],
    ),
}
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
            command = [tools.python_with(REQUIREMENTS), HERE / "suites.py"]
            command += [name, folder, server, home / server]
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


def compiled(name: str) -> Path:
    """A folder with the compiled tests of a Go module, and a link to its source."""
    module, checksum, packages = GO_SUITES[name]
    folder = tools.CACHE / f"suite-{name}"
    folder.mkdir(parents=True, exist_ok=True)
    found = json.loads(tools.install(name, "go", "mod", "download", "-json", module, cwd=folder))
    assert found["Sum"] == checksum, f"{module} has a wrong checksum: {found}"
    (folder / "source").unlink(missing_ok=True)
    (folder / "source").symlink_to(found["Dir"])
    build = "go", "test", "-c", "-vet=off", "-tags", "integration", "-o", f"{folder}/", *packages
    tools.install(name, *build, cwd=found["Dir"], env=os.environ | {"CGO_ENABLED": "0"})
    return folder


@pytest.mark.parametrize("name", [*GO_SUITES, "rq"])
def test_suite(name: str, binary: str, home: Path) -> None:
    if not tools.succeeds("unshare", "--net", "--pid", "--fork", "--mount-proc", "true"):
        pytest.skip("it needs root, for namespaces")
    tools.system_program("ip", "iproute2")
    os.environ.update(LARDER_BIN=binary, NEWER_REDIS=tools.newer_redis())
    folder = compiled(name) if name in GO_SUITES else tools.python_source(REQUIREMENTS, name)
    listed = tomllib.loads((HERE / "differences.toml").read_text())[name]
    wrong = judge(name, *run(name, str(folder), home), listed)
    assert not wrong, "\n".join(wrong)
