"""BullMQ, RQ and Celery share a default database with a cache that overflows it tenfold.

All jobs are added first, and wait while earlier ones overflow the cache. Each job holds a lock
while it writes a twentieth of the max memory. Every job must run once, and keep its lock.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import redis
from compat.redis.libraries.programs import in_node
from harness.fixtures import shown_at_failure
from harness.nodes import Nodes
from harness.timeouts import eventually

pytestmark = pytest.mark.lane("redis", "queues")

HERE = Path(__file__).resolve().parent
JOBS = 70  # of each library
PATIENCE = 300.0  # seconds
ADD = """
import os, sys, redis, rq
from overflow_jobs import render, task
queue, (jobs, pages) = rq.Queue(connection=redis.from_url(os.environ["REDIS_URL"])), sys.argv[1:]
for number in range(int(jobs)):
    queue.enqueue(render, f"rq-{number}", int(pages))
    task.delay(f"celery-{number}", int(pages))
"""
RQ = [sys.executable, "-m", "rq.cli", "worker", "--burst", "--worker-class", "rq.SimpleWorker"]
CELERY = [sys.executable, "-m", "celery", "-A", "overflow_jobs", "worker", "--pool", "solo"]


def test_an_overflowing_cache_costs_no_job_and_no_lock(nodes: Nodes) -> None:
    bullmq, done = in_node("bullmq-overflow"), nodes.home / "done"
    done.touch()
    nodes.start_all()
    url = f"redis://{nodes.address}:{nodes.port(0, 3)}/0"
    env, client = os.environ | {"REDIS_URL": url, "JOBS_DONE": str(done)}, redis.from_url(url)
    # Stored scripts take 4 MiB of the max memory.
    client.script_load("return 1")
    limit = [nodes.binary, "--endpoints", nodes.endpoint(0), "limits", "set", "--max-memory=6MiB"]
    subprocess.run(limit, check=True, capture_output=True, timeout=60)
    max_memory = int(client.config_get("maxmemory")["maxmemory"])
    pages = max_memory // 20 // 4000

    with shown_at_failure(nodes.home / "output") as output, output.open("a") as log:
        options = {"cwd": HERE, "env": env, "stdout": log, "stderr": log}

        def run(*words: object) -> None:
            subprocess.run(list(map(str, words)), check=True, timeout=PATIENCE, **options)

        def ran(library: str) -> list[str]:
            return [name for name in done.read_text().split() if name.startswith(library)]

        run(*bullmq, "add", JOBS, pages)
        run(sys.executable, "-c", ADD, JOBS, pages)
        run(*RQ, "--url", url)
        assert len(ran("rq")) == JOBS
        with subprocess.Popen(CELERY, **options) as worker:
            try:
                eventually("the jobs of Celery", lambda: len(ran("celery")) >= JOBS, PATIENCE)
            finally:
                worker.terminate()
        run(*bullmq, "work", JOBS)
        for library in "rq", "celery", "bullmq":
            assert sorted(ran(library)) == sorted(f"{library}-{n}" for n in range(JOBS))
        assert client.info("stats")["evicted_keys"] * 4000 > 9 * max_memory
