"""Tests the programs in examples/, and the libraries as a user installs them.

A language runs its ticket sale while the leader is killed (ticket_sale.py), and behind proxies that
interrupt its watch (resume.py). Its counters, if it has them, test the guide's retry policy
(retries.py). The commands come from the language's README.md, and run in a copy of its directory.

`--kill-after BYTES` kills the leader after so many bytes of a sale, not at random.
"""

import os
import random
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import go_module
import pytest
import resume
import retries
import ticket_sale
from harness import tools
from harness.fixtures import directory, new_nodes, shown_at_failure
from harness.nodes import Nodes
from harness.timeouts import run_program
from workspace import CARGO, COMPILING, copy, install_protoc, publish

HERE = Path(__file__).resolve().parent
PYTHON = pytest.mark.lane("clients", "python")
GO = pytest.mark.lane("clients", "go")
MARKS = {
    "python": [PYTHON],
    "go": [GO],
    "rust": [COMPILING],
    "node": [COMPILING, pytest.mark.exhaustive],
    "java": [COMPILING, pytest.mark.exhaustive],
}
PROGRAMS = {"go": ["go"], "node": ["node", "npm"], "java": ["java", "mvn"]}


def languages(*names: str) -> pytest.MarkDecorator:
    cases = [pytest.param(name, marks=MARKS[name]) for name in names]
    return pytest.mark.parametrize("language", cases)


class Examples:
    """The copies of the examples. The commands of a sale also build the example's programs."""

    def __init__(self, work: Path, binary: str, kill_after: int | None):
        self.work, self.binary, self.kill_after = work, binary, kill_after
        self.built: set[str] = set()
        copy(work, "proto", "examples/retry-*.json")
        install_protoc(work / "bin")

    def enter(self, language: str) -> Path:
        """Sets the environment variables for the commands of an example. Returns its directory."""
        tools.needs(*PROGRAMS.get(language, []))
        os.environ.update(CARGO, PATH=f"{self.work}/bin:{os.environ['PATH']}")
        if language == "python":
            # This Python has only what the library needs. pip installs the library into the copy.
            python = tools.python_with("clients/python/requirements.txt")
            site = str(self.work / "site")
            os.environ.update(PATH=f"{python.parent}:{os.environ['PATH']}", PYTHONPATH=site)
            # PIP_NO_BUILD_ISOLATION=0 turns the isolation off.
            os.environ.update(PIP_NO_INDEX="1", PIP_NO_DEPS="1", PIP_NO_BUILD_ISOLATION="0")
            os.environ.update(PIP_TARGET=site)
        return self.work / "examples" / language

    def sell(self, language: str) -> None:
        example = self.enter(language)
        copy(self.work, f"examples/{language}", f"clients/{language}")
        if language == "rust":
            publish()
        limit = self.kill_after or random.randrange(1, 140_000)
        print(f"the leader is killed after {limit} bytes")
        with new_nodes(self.binary) as nodes, shown_at_failure(nodes.home / "output") as output:
            ticket_sale.run(example, limit, nodes, output)
        self.built.add(language)

    def after_sale(self, language: str) -> Path:
        if language not in self.built:
            self.sell(language)
        return self.enter(language)


@pytest.fixture(scope="module")
def examples(binary: str, pytestconfig: pytest.Config) -> Iterator[Examples]:
    with directory() as work:
        yield Examples(work, binary, pytestconfig.option.kill_after)


@languages(*MARKS)
def test_ticket_sale(language: str, examples: Examples) -> None:
    examples.sell(language)


@languages("rust", "node", "java")
def test_counters(language: str, examples: Examples, nodes: Nodes) -> None:
    retries.run(examples.after_sale(language), nodes)


@languages("node")
def test_counters_with_a_planted_policy(language: str, examples: Examples, nodes: Nodes) -> None:
    retries.run(examples.after_sale(language), nodes, planted=True)


# tests/compat/proxies tests the same for the Rust client.
@languages("python", "go", "node", "java")
def test_watch_resumes(language: str, examples: Examples, nodes: Nodes) -> None:
    tools.system_program("nginx")
    tools.system_program("haproxy")
    resume.run(examples.after_sale(language), nodes)


@PYTHON
def test_guide_for_python_stubs(binary: str) -> None:
    run_program([sys.executable, HERE / "guide.py"], env=os.environ | {"LARDER_BIN": binary})


@PYTHON
def test_python_stubs_with_a_planted_policy(examples: Examples, nodes: Nodes) -> None:
    """The proof that retries.py can fail."""
    os.environ["PYTHONPATH"] = str(tools.ROOT / "clients/python/src")
    stubs = shutil.copytree(HERE / "stubs", examples.work / "examples/stubs")
    retries.run(stubs, nodes, planted=True)


@PYTHON
def test_python_stubs_are_current() -> None:
    tools.output("clients/python/generate", "--check")


@PYTHON
def test_python_wheel_has_the_released_interface(home: Path) -> None:
    options = "--no-index", "--no-deps", "--no-build-isolation", "--target", home
    tools.output(sys.executable, "-m", "pip", "install", "--quiet", *options, "./clients/python")
    os.environ["PYTHONPATH"] = str(home)
    tools.output(sys.executable, "tests/quick/surface/python_client.py")


@GO
def test_go_is_formatted_and_its_stubs_are_current() -> None:
    tools.needs("go")
    unformatted = tools.output("gofmt", "-l", "clients/go", "examples/go", HERE / "go_driver")
    assert not unformatted, f"gofmt would change: {unformatted}"
    tools.output("clients/go/generate", "--check")


@GO
def test_go_module(nodes: Nodes, is_exhaustive: bool) -> None:
    tools.needs("go")
    go_module.check(nodes, is_exhaustive)


@COMPILING
def test_a_rust_program_compiles_few_packages(examples: Examples) -> None:
    example = examples.after_sale("rust")
    tree = tools.output("cargo", "tree", "--edges", "normal", "--prefix", "none", cwd=example)
    count = len({line.removesuffix(" (*)") for line in tree.splitlines()})
    print(f"the program and its dependencies are {count} packages")
    assert count <= 90


@COMPILING
@pytest.mark.exhaustive
def test_cargo_installs_the_server(home: Path) -> None:
    """The command is that of README.md. It compiles for minutes."""
    os.environ.update(CARGO)
    publish(is_whole=True)
    options = "--quiet", "--locked", "--git", CARGO["LARDER_GIT"], "--root", home
    tools.output("cargo", "install", *options, "larder")
    tools.output(home / "bin/larder", "--version")
