"""The pytest plugin that selects the tests, runs lanes side by side, and retries only timeouts.

A failed test is not retried, because a lost write or a wrong reply may show only once. The one
exception is a test whose only failure is a timeout of its own (`timeouts.is_timeout`), and whose
output shows no other failure. It runs once more at the end, in a new process. If it then passes, it
counts as passed, and the summary names it as flaky.

The tests of a lane run in turn, in a pytest process of their own. The lanes of a group run side by
side. The `command` of a lane is a function that returns the words before that process's command,
such as those of `unshare`. The function may skip the lane.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.timeouts import is_timeout

#: A failure outside the test's own thread: in another thread, in a node, or in a recorded history.
STRAY_FAILURE = re.compile(r"TEST VIOLATION:|(^|[^_a-z])panicked|^Exception in thread", re.M)
#: A test prints such a line if it leaves out one of its checks.
PARTIAL_SKIP = re.compile(r"^SKIPPED: (.*)", re.M)
MARKERS = [
    "exhaustive: runs only with --exhaustive",
    "benchmark: only prints figures, and runs only with `-m benchmark`",
    "lane(group, name, command=None): runs in the process of this lane; see harness/plugin.py",
    "ordered: needs the earlier tests of its file that have this marker",
]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--exhaustive", action="store_true", help="also the exhaustive tests")
    parser.addoption("--results", type=Path, help="write the results to this file, for tests/run")
    parser.addoption("--lane-directory", type=Path, help="internal: run the tests of one lane")


def pytest_configure(config: pytest.Config) -> None:
    for marker in MARKERS:
        config.addinivalue_line("markers", marker)
    # The exception tears down the fixtures, which end their processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = config.option.lane_directory
    config.pluginmanager.register(LaneWorker(config, directory) if directory else Runner(config))


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None]:
    collected = list(items)
    yield
    unwanted = ["exhaustive"] * (not config.option.exhaustive)
    unwanted += ["benchmark"] * (config.option.markexpr != "benchmark")
    chosen = [item for item in items if not any(map(item.get_closest_marker, unwanted))]
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = with_predecessors(chosen, collected)


def with_predecessors(chosen: list[pytest.Item], known: list[pytest.Item]) -> list[pytest.Item]:
    """Adds the tests that an `ordered` test needs."""
    needed = set(chosen)
    for item in chosen:
        if item.get_closest_marker("ordered"):
            earlier = (one for one in known[: known.index(item)] if one.path == item.path)
            needed.update(one for one in earlier if one.get_closest_marker("ordered"))
    return chosen if len(needed) == len(chosen) else [item for item in known if item in needed]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    call: pytest.CallInfo,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    report.is_timeout = bool(call.excinfo) and is_timeout(call.excinfo.value)
    # A timeout may quote the log of a node. The traceback would also quote the test's source.
    report.message = call.excinfo.exconly() if report.failed and call.excinfo else ""
    return report


def output_of(reports: Iterable[pytest.TestReport]) -> str:
    return "\n".join(text for report in reports for _, text in report.sections)


def has_failed(reports: list[pytest.TestReport]) -> bool:
    return any(report.failed for report in reports)


def has_only_timed_out(reports: list[pytest.TestReport]) -> bool:
    failures = [report for report in reports if report.failed]
    text = "\n".join([output_of(reports), *(report.message for report in failures)])
    is_late = bool(failures) and all(report.is_timeout for report in failures)
    return is_late and not STRAY_FAILURE.search(text)


class LaneWorker:
    """Runs the tests that `Lane` has listed in the directory, and writes their reports there."""

    def __init__(self, config: pytest.Config, directory: Path):
        self.config, self.reports = config, directory / "reports"
        self.tests = json.loads((directory / "tests").read_text())
        config.args = list(dict.fromkeys(self.tests.values()))

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if item.nodeid in self.tests]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        data = self.config.hook.pytest_report_to_serializable(config=self.config, report=report)
        with self.reports.open("a") as file:
            print(json.dumps(data), file=file)


class Lane:
    """A pytest process that runs some tests, with the options of this process."""

    def __init__(self, items: list[pytest.Item], prefix: list[str], stack: ExitStack):
        self.config, self.pending = items[0].config, {item.nodeid: item for item in items}
        self.last = items[-1]
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="larder-")))
        # Some tests run programs as another user.
        self.directory.chmod(0o755)
        tests = {item.nodeid: str(item.path) for item in items}
        (self.directory / "tests").write_text(json.dumps(tests))
        self.reports = stack.enter_context((self.directory / "reports").open("w+"))
        self.unread = ""
        started = self.config.invocation_params
        # The temporary files of the process go with this directory, also after a crash.
        command = ["env", f"TMPDIR={self.directory}", *prefix, sys.executable]
        command += ["-P", "-m", "pytest", *started.args]
        command.append(f"--lane-directory={self.directory}")
        log = stack.enter_context((self.directory / "log").open("w"))
        output = {"stdout": log, "stderr": log}
        if self.config.option.capture == "no":
            command, output = [*command, "--quiet", "--no-summary"], {}
        process = subprocess.Popen(command, cwd=started.dir, stdin=subprocess.DEVNULL, **output)
        self.process = stack.enter_context(process)
        stack.callback(self.stop)

    def stop(self) -> None:
        """Ends the process. After a signal to the whole group, the process is ending already."""
        for end in self.process.terminate, self.process.kill:
            try:
                self.process.wait(5)
            except subprocess.TimeoutExpired:
                end()

    def new_reports(self) -> Iterator[pytest.TestReport]:
        *lines, self.unread = (self.unread + self.reports.read()).split("\n")
        for data in map(json.loads, lines):
            report = self.config.hook.pytest_report_from_serializable(config=self.config, data=data)
            if isinstance(report.longrepr, list):
                # The reason of a skip. JSON has no tuples, and pytest's verbose output needs one.
                report.longrepr = tuple(report.longrepr)
            if report.when == "teardown":
                del self.pending[report.nodeid]
            yield report

    def crash_reports(self) -> Iterator[pytest.TestReport]:
        """Fails the tests that the ended process has not finished, or the last one at a crash."""
        code = self.process.returncode
        log = (self.directory / "log").read_text(errors="replace")[-4000:]
        text = f"the process of the lane has ended with {code}:\n{log}"
        for item in list(self.pending.values()) or [self.last] * (code not in (0, 1)):
            own = {"is_timeout": False, "message": text}
            yield pytest.TestReport(item.nodeid, item.location, {}, "failed", text, "call", **own)


def lane_of(item: pytest.Item) -> tuple[str, ...]:
    marker = item.get_closest_marker("lane")
    return marker.args if marker else ()


class Runner:
    """Runs the lanes and the retries, and sums up the results."""

    def __init__(self, config: pytest.Config):
        self.config = config
        #: The reports of each test's latest attempt.
        self.reports: dict[str, list[pytest.TestReport]] = defaultdict(list)
        self.retried: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.reports[report.nodeid].append(report)

    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        if self.config.option.collectonly or session.testsfailed:
            return None
        groups = defaultdict(lambda: defaultdict(list))
        for item in session.items:
            groups[lane_of(item)[:1]][lane_of(item)].append(item)
        for group, lanes in groups.items():
            if group:
                self.run_lanes(lanes.values())
            else:
                self.run_here(lanes[()])
        # Without the output of a test, another failure could go unnoticed.
        if self.config.option.capture == "fd" and not session.shouldfail:
            self.retry_timeouts(session)
        session.testsfailed = self.results()[0].count("failed")
        return True

    def retry_timeouts(self, session: pytest.Session) -> None:
        for item in session.items:
            if has_only_timed_out(self.reports.get(item.nodeid, [])):
                self.retried.append(item.nodeid)
                del self.reports[item.nodeid]
                self.run_lanes([with_predecessors([item], session.items)])

    def run_here(self, items: list[pytest.Item]) -> None:
        for item, following in zip(items, [*items[1:], None], strict=True):
            if not item.session.shouldfail:
                self.config.hook.pytest_runtest_protocol(item=item, nextitem=following)

    def run_lanes(self, lanes: Iterable[list[pytest.Item]]) -> None:
        with ExitStack() as stack:
            running = [lane for items in lanes if (lane := self.start(items, stack))]
            while running:
                time.sleep(0.1)
                for lane in list(running):
                    has_ended = lane.process.poll() is not None
                    reports = list(lane.new_reports())
                    if has_ended:
                        reports += lane.crash_reports()
                        running.remove(lane)
                    for report in reports:
                        self.config.hook.pytest_runtest_logreport(report=report)

    def start(self, items: list[pytest.Item], stack: ExitStack) -> Lane | None:
        marker = items[0].get_closest_marker("lane")
        try:
            prefix = marker.kwargs.get("command", list)() if marker else []
        except pytest.skip.Exception as skip:
            for item in items:
                item.add_marker(pytest.mark.skip(skip.msg))
            self.run_here(items)
            return None
        return Lane(items, prefix, stack)

    def results(self) -> tuple[list[str], list[str]]:
        """The outcome of each test, and the lines that the reader of a summary must see."""
        outcomes, notes = [], []
        for test, reports in self.reports.items():
            name = test.rpartition(os.sep)[2]
            skips = [one.longrepr[2].removeprefix("Skipped: ") for one in reports if one.skipped]
            is_retried = test in self.retried
            if has_failed(reports) or (is_retried and skips):
                outcomes.append("failed")
                how = "timed out, and did not pass a retry" if is_retried else "failed"
                notes.append(f"{test} {how}.")
            elif not skips and all(report.when != "call" for report in reports):
                outcomes.append("failed")
                notes.append(f"{test} was interrupted.")
            else:
                outcomes.append("skipped" if skips else "passed")
                if is_retried:
                    notes.append(f"flaky: {test} timed out, and passed when it ran again.")
            skips += dict.fromkeys(PARTIAL_SKIP.findall(output_of(reports)))
            notes += [f"SKIPPED: {name}: {reason}" for reason in skips]
        return outcomes, notes

    @pytest.hookimpl(trylast=True)
    def pytest_unconfigure(self) -> None:
        """Prints the notes and the totals. Unlike pytest's totals, these count a test once."""
        outcomes, notes = self.results()
        counts = {kind: outcomes.count(kind) for kind in ("passed", "failed", "skipped")}
        if outcomes:
            totals = ", ".join(f"{count} {kind}" for kind, count in counts.items())
            print(*(f"!!! {note}" for note in notes), f"In the end: {totals}", sep="\n")
        if path := self.config.option.results:
            lines = ["totals {passed} {failed} {skipped}".format(**counts)]
            lines += [f"note {note.splitlines()[0]}" for note in notes]
            for test, reports in self.reports.items():
                lines.append(f"seconds {sum(report.duration for report in reports):.1f} {test}")
            path.write_text("\n".join(lines) + "\n")
