"""How fast Sidekiq and Celery are on three nodes, and on a Redis that syncs every write.

    tests/pytest -s -m benchmark -k queue_speed

Prints a table in Markdown, with the medians of all turns. Both have the same disk and processors.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import pytest
from harness import tools
from harness.nodes import Nodes
from harness.resp import Connection
from harness.service import leader
from harness.timeouts import eventually

pytestmark = [pytest.mark.lane("redis", "queues"), pytest.mark.benchmark, pytest.mark.optimized]

HERE = Path(__file__).resolve().parent
PYTHON = sys.executable
CELERY = [PYTHON, "-m", "celery", "-A", "load_jobs", "worker", "--pool", "solo", "-l", "error"]
SIDEKIQ = ["sidekiq", "-r", "./load_jobs.rb", "-c", "10"]
# By name: the program that sends jobs, the command of a worker, the queue's key, and the jobs.
QUEUES = {
    "Sidekiq": (["ruby", "load_jobs.rb"], SIDEKIQ, "queue:default", 50_000),
    "Celery": ([PYTHON, "load_jobs.py"], CELERY, "celery", 10_000),
}
PATIENCE = 300.0  # seconds
REDIS = ["redis-server", "--save", "", "--appendonly", "yes", "--appendfsync", "always"]


def used(processes: list) -> float:
    """The seconds of processor time that these processes have taken."""
    stats = [Path(f"/proc/{one.pid}/stat").read_text().rsplit(")", 1)[1] for one in processes]
    ticks = sum(int(stat.split()[11]) + int(stat.split()[12]) for stat in stats)
    return ticks / os.sysconf("SC_CLK_TCK")


def measure(name: str, address: str, port: int, processes: list) -> dict[str, float]:
    """Jobs per second that are sent and run, and the processor time that a job takes."""
    sender, worker, key, jobs = QUEUES[name]
    env = os.environ | {"REDIS_URL": f"redis://{address}:{port}/0"}
    before, begun = used(processes), time.monotonic()
    subprocess.run([*sender, str(jobs)], cwd=HERE, env=env, check=True, timeout=PATIENCE)
    sent = jobs / (time.monotonic() - begun)
    node = Connection(address, port)

    def left() -> int:
        return int(node.ask("LLEN", key)[1:])

    assert left() == jobs
    with open(os.devnull, "w") as silent:
        running = subprocess.Popen(worker, cwd=HERE, env=env, stdout=silent, stderr=silent)
    try:
        # Without the worker's start.
        eventually("the first jobs", lambda: left() < jobs * 0.9, PATIENCE)
        begun, first = time.monotonic(), left()
        eventually("the last jobs", lambda: left() == 0, PATIENCE)
        run = first / (time.monotonic() - begun)
    finally:
        running.terminate()
        running.wait(PATIENCE)
    processor = (used(processes) - before) / jobs * 1e6
    node.ask("FLUSHALL")
    node.close()
    return {"sent per s": sent, "run per s": run, "processor µs per job": processor}


def test_queue_speed(binary: str, turns: int = 3) -> None:
    tools.system_program("sidekiq", "ruby-sidekiq")
    found: dict[tuple, dict[str, list]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(prefix="larder-speed-") as folder:
        home = Path(folder)
        with Nodes(binary, home) as nodes:
            nodes.start_all()
            port = nodes.port(0, 3) + 5
            options = ["--bind", nodes.address, "--port", str(port), "--dir", folder]
            with open(home / "redis.log", "w") as log:
                redis = subprocess.Popen([*REDIS, *options], stdout=log, stderr=log)
            try:
                eventually("Redis", lambda: Connection(nodes.address, port).ask("PING"))
                for _ in range(turns):
                    for queue in QUEUES:
                        ours = nodes.port(leader(nodes), 3), list(nodes.processes.values())
                        stores = {"Larder": ours, "Redis": (port, [redis])}
                        for store, (at, processes) in stores.items():
                            figures = measure(queue, nodes.address, at, processes)
                            for what, value in figures.items():
                                found[queue, store][what].append(value)
            finally:
                redis.kill()
                redis.wait()
    heads = list(next(iter(found.values())))
    print(f"| queue | store | {' | '.join(heads)} |\n|---|---|{'---:|' * len(heads)}")
    for (queue, store), values in found.items():
        medians = " | ".join(f"{statistics.median(values[head]):,.0f}" for head in heads)
        print(f"| {queue} | {store} | {medians} |")
