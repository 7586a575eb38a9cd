"""Tests that docs/recipes.md has each program of examples/recipes, with its real output.

The page's commands create the keyspaces. Each program runs twice: on a healthy cluster, and right
after the leader was killed. Between the two, job_workers.py runs the job queue under load.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest
from harness.fixtures import new_nodes
from harness.nodes import Nodes
from harness.service import leader
from harness.timeouts import EXIT_CODE, TimedOut

pytestmark = pytest.mark.lane("clients", "recipes")

ROOT = Path(__file__).resolve().parents[3]
LIMIT = 120.0  # seconds for one command
SECTION = re.compile(
    r"```python\n(.*?)```\s+```sh\nlarder (.*?)\npython (\S+)\n```\s+```text\n(.*?)```", re.DOTALL
)


@dataclass
class Recipe:
    source: str
    create: str  # the arguments of `larder keyspace create`
    path: str
    output: str


def execute(command: list[str], endpoints: list[str]) -> str:
    env = {name: value for name, value in os.environ.items() if not name.startswith("LARDER_")}
    env["PYTHONPATH"] += f"{os.pathsep}{ROOT}/clients/python/src"
    env["LARDER_ENDPOINTS"] = ",".join(endpoints)
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=LIMIT)
    if done.returncode == EXIT_CODE:
        raise TimedOut(done.stderr)
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stderr}"
    return done.stdout


RECIPES = [Recipe(*found) for found in SECTION.findall((ROOT / "docs/recipes.md").read_text())]
each_recipe = pytest.mark.parametrize("recipe", RECIPES, ids=lambda recipe: Path(recipe.path).stem)


def endpoints_of(nodes: Nodes) -> list[str]:
    return [nodes.endpoint(ordinal) for ordinal in range(3)]


def run_all(endpoints: list[str]) -> dict[str, Future[str]]:
    """The output of each program, by its path. The programs mostly wait, so they run together."""
    with ThreadPoolExecutor(len(RECIPES)) as threads:
        paths = [recipe.path for recipe in RECIPES]
        return {path: threads.submit(execute, [sys.executable, path], endpoints) for path in paths}


@pytest.fixture(scope="module")
def nodes(binary: str) -> Iterator[Nodes]:
    with new_nodes(binary) as nodes:
        nodes.start_all()
        for recipe in RECIPES:
            execute([binary, *recipe.create.split()], endpoints_of(nodes))
        yield nodes


@pytest.fixture(scope="module")
def healthy(nodes: Nodes) -> dict[str, Future[str]]:
    return run_all(endpoints_of(nodes))


@pytest.fixture(scope="module")
def after_failover(nodes: Nodes) -> dict[str, Future[str]]:
    endpoints = endpoints_of(nodes)
    for recipe in RECIPES:
        execute([nodes.binary, "keyspace", "flush", recipe.create.split()[2]], endpoints)
    victim = leader(nodes)
    nodes.kill(victim)
    endpoints.insert(0, endpoints.pop(victim))
    return run_all(endpoints)


def test_the_page_has_each_program() -> None:
    programs = {path: path.read_text() for path in (ROOT / "examples/recipes").glob("*.py")}
    assert {ROOT / recipe.path: recipe.source for recipe in RECIPES} == programs


@each_recipe
def test_healthy(recipe: Recipe, healthy: dict[str, Future[str]]) -> None:
    assert healthy[recipe.path].result() == recipe.output


def test_job_workers(nodes: Nodes) -> None:
    execute([nodes.binary, "keyspace", "flush", "jobs"], endpoints_of(nodes))
    print(execute([sys.executable, "tests/compat/recipes/job_workers.py"], endpoints_of(nodes)))


@each_recipe
def test_failover(recipe: Recipe, after_failover: dict[str, Future[str]]) -> None:
    assert after_failover[recipe.path].result() == recipe.output
