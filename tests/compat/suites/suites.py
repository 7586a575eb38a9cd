"""Runs one suite on one server. test_suites.py starts this program in a network namespace.

    suites.py NAME FOLDER SERVER HOME

It writes HOME/results.json: for each test, `passed`, `failed` or `skipped`, and what it said.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

from harness.timeouts import run_test
from servers import SERVERS

ONLY = os.environ.get("SUITES_ONLY", "")
GO_TEST_SECONDS = 180
GO_OUTCOMES = {"PASS": "passed", "FAIL": "failed", "SKIP": "skipped"}

Results = dict[str, tuple[str, str]]


def go_tests(binary: Path, source: Path, tests: list[str], *flags: str) -> Results:
    """Each test has a process of its own, so that a panic or a hang ends no other test."""
    results: Results = {}
    for test in (test for test in tests if ONLY in test):
        command = [binary, "-test.v", f"-test.run=^{test}$", f"-test.timeout={GO_TEST_SECONDS}s"]
        done = subprocess.run(
            [*command, *flags], cwd=source, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        said = done.stdout.decode(errors="replace")
        for outcome, name in re.findall(r"^ *--- (PASS|FAIL|SKIP): (\S+)", said, re.MULTILINE):
            # Some names contain the time, which differs between the two runs.
            results[re.sub(r"\(.*\d:\d\d:\d.*\)", "(TIME)", name)] = (GO_OUTCOMES[outcome], said)
        if done.returncode != 0:
            results[test] = ("failed", said)
    return results


def tests_in(*files: Path) -> list[str]:
    pattern = re.compile(r"^func (Test\w+)\(\w+ \*testing\.T\)", re.MULTILINE)
    return [test for file in sorted(files) for test in pattern.findall(file.read_text())]


def asynq(folder: Path, _home: Path) -> Results:
    """The two packages that use Redis, in databases 14 and 15."""
    results: Results = {}
    for package, path in (("asynq", "."), ("rdb", "internal/rdb")):
        source = folder / "source" / path
        found = go_tests(folder / f"{package}.test", source, tests_in(*source.glob("*_test.go")))
        results |= {f"{package}.{test}": result for test, result in found.items()}
    return results


def centrifuge(folder: Path, _home: Path) -> Results:
    """The integration tests, on one server and on a cluster."""
    source = folder / "source"
    files = (f for f in source.glob("*_test.go") if "//go:build integration" in f.read_text())
    # These need other servers: Sentinel with replicas, Valkey and Dragonfly.
    others = "Sentinel|DetachedReplica|DisabledProbeStarves|./^(vk_|df_|valkey|dragonfly)"
    return go_tests(folder / "centrifuge.test", source, tests_in(*files), f"-test.skip={others}")


def rq(folder: Path, home: Path) -> Results:
    """All tests but those of TLS and the slow ones. They use the first empty database from 4 on."""
    report = home / "report.xml"
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", f"--junitxml={report}"]
    # This one races two workers that are 0.25 s apart. On a busy machine, Larder may be too slow.
    race = "TestJobDependency::test_execution_order_with_dual_dependency"
    command += ["--deselect", f"tests/test_job_dependency.py::{race}"]
    # Some tests start the command `rq`.
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    env |= {"PYTHONPATH": str(Path(__file__).parent), "PYTEST_PLUGINS": "rq_plugin"}
    with open(home / "pytest.log", "wb") as log:
        command += ["-k", ONLY, "tests"]
        code = subprocess.run(command, cwd=folder, env=env, stdout=log, stderr=log).returncode
    assert code in (0, 1), f"pytest ended with {code}:\n{(home / 'pytest.log').read_text()[-4000:]}"
    results: Results = {}
    for case in ElementTree.parse(report).iter("testcase"):
        name = f"{case.attrib['classname'].removeprefix('tests.')}.{case.attrib['name']}"
        if failures := [*case.iter("failure"), *case.iter("error")]:
            results[name] = ("failed", "\n".join(failure.text or "" for failure in failures))
        else:
            results.setdefault(name, ("passed" if case.find("skipped") is None else "skipped", ""))
    return results


def main() -> None:
    name, folder, server, home = sys.argv[1:]
    # The suites flush whatever listens on the port of Redis.
    assert os.getppid() == 1, "this is no namespace of test_suites.py; use tests/pytest"
    suite = {"asynq": asynq, "centrifuge": centrifuge, "rq": rq}[name]
    with SERVERS[server](Path(home)):
        results = suite(Path(folder), Path(home))
    Path(home, "results.json").write_text(json.dumps(results))


run_test(main)
