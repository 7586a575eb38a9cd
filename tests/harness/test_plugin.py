"""Tests which failures plugin.py retries, and what it reports to tests/run."""

import textwrap
from collections.abc import Callable
from dataclasses import dataclass

import pytest

HEAD = """
import os, subprocess, threading, pytest
from harness.timeouts import converges, eventually, run_program

def attempt():
    with open("attempts", "a+") as file:
        file.write(".")
        return file.tell()

def wait():
    eventually("a leader", lambda: False, 0.01)
"""


@dataclass
class Outcome:
    code: int
    attempts: int
    #: The numbers of passed, failed and skipped tests.
    totals: str
    notes: list[str]


Run = Callable[..., Outcome]


@pytest.fixture
def run(pytester: pytest.Pytester) -> Run:
    def run(source: str, *options: str) -> Outcome:
        pytester.makepyfile(test_it=HEAD + textwrap.dedent(source))
        attempts = pytester.makefile("", attempts="")
        settings = "--disable-plugin-autoload", "-pharness.plugin", "-pno:threadexception"
        code = pytester.runpytest_subprocess(*settings, "--results=results", *options).ret
        totals, *lines = (pytester.path / "results").read_text().splitlines()
        notes = [line.removeprefix("note ") for line in lines if line.startswith("note ")]
        return Outcome(code, len(attempts.read_text()), totals.removeprefix("totals "), notes)

    return run


def failing_once(failure: str) -> str:
    return f"def test_it():\n    if attempt() == 1:\n{textwrap.indent(failure, ' ' * 8)}"


TIMEOUTS = {
    "eventually": "wait()",
    "subprocess": "subprocess.run(['sleep', '9'], timeout=0.01)",
    "program": "run_program(['sh', '-c', 'exit 75'])",
}
OTHER_FAILURES = {
    "wrong_reply": "assert 1 == 2",
    "guarantee": "converges('a value', lambda: False, 0.01)",
    "timeout_after_wrong_reply": "try: assert 1 == 2\nfinally: wait()",
    "failed_thread": "t = threading.Thread(target=lambda: 1 / 0); t.start(); t.join(); wait()",
    "panic_of_a_node": "os.system('echo thread main panicked at >&2'); wait()",
    "violation": "print('TEST VIOLATION: key 1 went back'); wait()",
    "program": "run_program(['false'])",
}


@pytest.mark.parametrize("kind", TIMEOUTS)
def test_a_timeout_is_retried_and_named(run: Run, kind: str) -> None:
    flaky = "flaky: test_it.py::test_it timed out, and passed when it ran again."
    assert run(failing_once(TIMEOUTS[kind])) == Outcome(0, 2, "1 0 0", [flaky])


@pytest.mark.parametrize("kind", OTHER_FAILURES)
def test_no_other_failure_is_retried(run: Run, kind: str) -> None:
    failed = "test_it.py::test_it failed."
    assert run(failing_once(OTHER_FAILURES[kind])) == Outcome(1, 1, "0 1 0", [failed])


def test_a_second_timeout_fails(run: Run) -> None:
    outcome = run("def test_it(): attempt(); wait()")
    assert (outcome.code, outcome.attempts, outcome.totals) == (1, 2, "0 1 0")


def test_an_interrupted_test_has_not_passed(run: Run) -> None:
    interrupted = "test_it.py::test_it was interrupted."
    assert run(failing_once("raise KeyboardInterrupt")) == Outcome(2, 1, "0 1 0", [interrupted])


def test_a_failed_teardown_forbids_the_retry(run: Run) -> None:
    outcome = run("""
        @pytest.fixture
        def history(): yield; assert 1 == 2
        def test_it(history): attempt() > 1 or wait()
    """)
    assert (outcome.code, outcome.attempts, outcome.totals) == (1, 1, "0 1 0")


def test_a_retry_comes_last_and_hides_no_failure_of_a_predecessor(run: Run) -> None:
    outcome = run("""
        pytestmark = [pytest.mark.ordered, pytest.mark.lane("a")]
        def test_wrong(): assert attempt() > 1
        def test_late(): attempt() > 2 or wait()
        def test_last(): assert attempt() == 3
    """)
    assert (outcome.code, outcome.attempts, outcome.totals) == (1, 5, "2 1 0")


def test_lanes_run_side_by_side_behind_their_commands(run: Run) -> None:
    outcome = run("""
        def meet(own, other):
            open(own, "w").close()
            converges("the other lane", lambda: os.path.exists(other))

        @pytest.mark.lane("group", "a", command=lambda: ["env", "LANE=a"])
        def test_a(): meet(os.environ["LANE"], "b")
        @pytest.mark.lane("group", "b")
        def test_b(): meet("b", "a")
    """)
    assert outcome == Outcome(0, 0, "2 0 0", [])


def test_a_crash_fails_the_rest_of_its_lane(run: Run) -> None:
    outcome = run("""
        pytestmark = pytest.mark.lane("a")
        def test_passes(): pass
        def test_crashes(): attempt(); os._exit(0)
        def test_never_begins(): pass
    """)
    assert (outcome.code, outcome.attempts, outcome.totals) == (1, 1, "1 2 0")


def test_all_kinds_of_skips_are_reported(run: Run) -> None:
    outcome = run("""
        def test_a(): pytest.skip("no tool")
        def test_b(): print("SKIPPED: one check")
        @pytest.mark.lane("c", command=lambda: pytest.skip("no root"))
        def test_c(): pass
    """)
    reasons = "a: no tool", "b: one check", "c: no root"
    notes = [f"SKIPPED: test_it.py::test_{reason}" for reason in reasons]
    assert outcome == Outcome(0, 0, "1 0 2", notes)


def test_a_long_test_needs_its_flag_and_an_empty_run_fails(run: Run) -> None:
    source = "@pytest.mark.exhaustive\ndef test_it(): pass"
    assert run(source) == Outcome(pytest.ExitCode.NO_TESTS_COLLECTED, 0, "0 0 0", [])
    assert run(source, "--exhaustive") == Outcome(0, 0, "1 0 0", [])
