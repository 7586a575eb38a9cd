"""Tests that docs/recipes.md has each program of examples/recipes, with its real output.

The page's commands create the keyspaces. Each program runs twice: on a healthy cluster, and right
after the leader was killed. Between the two, job_workers.py runs the job queue under load.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from harness.nodes import Nodes
from harness.service import leader
from harness.timeouts import EXIT_CODE, TimedOut, run_test, verdict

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
    env["LARDER_ENDPOINTS"] = ",".join(endpoints)
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=LIMIT)
    if done.returncode == EXIT_CODE:
        raise TimedOut(done.stderr)
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stderr}"
    return done.stdout


def passes(name: str, test: Callable[[], object]) -> bool:
    try:
        test()
    except (AssertionError, subprocess.TimeoutExpired) as error:
        result = f"test clients::recipes::{name} ... {verdict(error)}"
        sys.stdout.write(f"{traceback.format_exc()}{result}\n")
        return False
    sys.stdout.write(f"test clients::recipes::{name} ... ok\n")
    return True


def matches_page(recipe: Recipe, case: str, endpoints: list[str]) -> bool:
    def test() -> None:
        assert recipe.source == (ROOT / recipe.path).read_text(), "the page has another program"
        output = execute([sys.executable, recipe.path], endpoints)
        assert output == recipe.output, f"the page has another output than:\n{output}"

    return passes(f"{Path(recipe.path).stem}::{case}", test)


def run_job_workers(nodes: Nodes, endpoints: list[str]) -> None:
    execute([nodes.binary, "keyspace", "flush", "jobs"], endpoints)
    sys.stdout.write(execute([sys.executable, "tests/compat/recipes/job_workers.py"], endpoints))


def main() -> None:
    recipes = [Recipe(*found) for found in SECTION.findall((ROOT / "docs/recipes.md").read_text())]
    programs = set((ROOT / "examples/recipes").glob("*.py"))
    assert {ROOT / recipe.path for recipe in recipes} == programs, "the page lacks a program"
    with (
        tempfile.TemporaryDirectory(prefix="larder-recipes-") as home,
        Nodes(os.environ["LARDER_BIN"], Path(home)) as nodes,
        ThreadPoolExecutor(len(recipes)) as threads,
    ):
        nodes.start_all()
        endpoints = [nodes.endpoint(ordinal) for ordinal in range(3)]
        for recipe in recipes:
            execute([nodes.binary, *recipe.create.split()], endpoints)
        results = list(threads.map(lambda one: matches_page(one, "healthy", endpoints), recipes))
        results.append(passes("job_queue::workers", lambda: run_job_workers(nodes, endpoints)))

        for recipe in recipes:
            keyspace = recipe.create.split()[2]
            execute([nodes.binary, "keyspace", "flush", keyspace], endpoints)
        victim = leader(nodes)
        nodes.kill(victim)
        endpoints.insert(0, endpoints.pop(victim))
        results += threads.map(lambda one: matches_page(one, "failover", endpoints), recipes)
    if not all(results):
        sys.exit(1)


# Ends the nodes, too.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
run_test(main)
