"""Large values, transactions and scripts of real libraries, on nodes without any set-up.

`sizes` gives the nodes the chart's 512Mi. Django stores a page, Celery returns a result, and RQ
enqueues its jobs, and the leader is killed in the middle of each write. The clients use another
node, so nothing may fail. The libraries of balanced.py follow. Then BullMQ drains 50,000 jobs.
`drain` drains 100,000 on nodes of 2Gi.
"""

import os
import random
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import rq
from django.conf import settings
from django.core.cache import cache
from django.http import HttpResponse
from redis import Redis

import balanced
import pytest
from compat.redis.libraries.programs import in_node
from harness import tools
from harness.nodes import Nodes
from harness.service import Service, leader
from harness.timeouts import converges, eventually

pytestmark = [pytest.mark.lane("redis", "computing"), pytest.mark.idle, pytest.mark.optimized]

HERE = Path(__file__).resolve().parent
SIZE = 5_000_000  # bytes of the page and of the result
JOBS = 20_000  # of RQ
# By the name of the test: the memory of a node in MiB, and the jobs that BullMQ drains.
FORMS = {"sizes": (512, 50_000), "drain": (2048, 100_000)}
PATIENCE = 120.0  # seconds
VICTIM = 1  # the node that leads and is killed; the clients use node 0


def url(nodes: Nodes, ordinal: int = 0) -> str:
    return f"redis://{nodes.address}:{nodes.port(ordinal, 3)}"


def figure(nodes: Nodes, ordinal: int, file: str, name: str) -> int:
    """A number that Linux has about a node."""
    text = Path(f"/proc/{nodes.processes[ordinal].pid}/{file}").read_text()
    return int(re.search(rf"{name}:\s*(\d+)", text)[1])


def within_memory(nodes: Nodes) -> None:
    """No cgroup enforces the limit here."""
    for ordinal in nodes.processes:
        peak = figure(nodes, ordinal, "status", "VmHWM") // 1024
        limit = int(nodes.extra[ordinal]["MEMORY_LIMIT"].removesuffix("Mi"))
        assert peak < limit, f"node {ordinal} has used {peak} MiB"


def victim_leads(nodes: Nodes) -> bool:
    command = [nodes.binary, "--endpoints", nodes.endpoint(VICTIM), "transfer-leader", str(VICTIM)]
    subprocess.run(command, capture_output=True, timeout=PATIENCE, check=False)
    return leader(nodes) == VICTIM


@contextmanager
def leader_dies(nodes: Nodes) -> Iterator[None]:
    """Kills the leader once it has passed a random part of a large write to its disk and peers."""
    eventually(f"node {VICTIM} to lead", lambda: victim_leads(nodes))
    part, is_over = random.randrange(SIZE // 10, 2 * SIZE), threading.Event()
    print(f"the leader will die after it has written {part} bytes", flush=True)
    end = figure(nodes, VICTIM, "io", "wchar") + part

    def kill() -> None:
        while figure(nodes, VICTIM, "io", "wchar") < end:
            if is_over.wait(0.001):
                return
        within_memory(nodes)
        nodes.kill(VICTIM)

    with ThreadPoolExecutor() as threads:
        killer = threads.submit(kill)
        try:
            yield
        finally:
            is_over.set()
    killer.result()
    assert VICTIM not in nodes.processes, "the write has ended before the leader was killed"
    nodes.start(VICTIM)
    nodes.wait_ready()


def on_each_node(nodes: Nodes, database: int, what: str, holds: Callable[[Redis], bool]) -> None:
    """Checks each node's own copy of the data."""
    for ordinal in nodes.processes:
        address = f"{url(nodes, ordinal)}/{database}"
        with Redis.from_url(address, single_connection_client=True) as node:
            node.readonly()
            converges(f"{what} on node {ordinal}", lambda node=node: holds(node))


def django_page(nodes: Nodes) -> None:
    backend = "django.core.cache.backends.redis.RedisCache"
    settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": url(nodes)}})
    page = HttpResponse(random.randbytes(SIZE // 2).hex())
    with leader_dies(nodes):
        cache.set("page", page)
        assert cache.get("page").content == page.content, "Django has read another page"
    key = cache.make_key("page")
    on_each_node(nodes, 0, "the page", lambda node: page.content in node.get(key))
    print(f"Django stored and read a page of {SIZE} bytes")


def celery_result(nodes: Nodes) -> None:
    from reports import report  # It reads $REDIS_URL.

    command = [sys.executable, "-m", "celery", "--quiet", "-A", "reports", "worker"]
    command += ["--pool", "solo", "--without-mingle", "--without-gossip"]
    as_root = {"C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore:You're running the worker with"}
    worker = subprocess.Popen(command, cwd=HERE, env=os.environ | as_root)
    try:
        assert report.delay(10).get(PATIENCE) == report(10)
        expected = report(SIZE)
        with leader_dies(nodes):
            result = report.delay(SIZE)
            assert result.get(PATIENCE) == expected, "Celery has returned another result"
    finally:
        worker.kill()
        worker.wait()
    key = report.backend.get_key_for_task(result.id)
    on_each_node(nodes, 1, "the result", lambda node: expected.encode() in node.get(key))
    assert not Redis.from_url(url(nodes)).exists(key), "the result is also in database 0"
    print(f"Celery returned a result of {SIZE} bytes through database 1")


def rq_jobs(nodes: Nodes) -> None:
    queue = rq.Queue("mail", connection=Redis.from_url(url(nodes)))
    prepared = [queue.prepare_data("math.sqrt", (number,)) for number in range(JOBS)]
    before = queue.connection.dbsize()
    with leader_dies(nodes):
        ids = [job.id.encode() for job in queue.enqueue_many(prepared)]
    assert len(ids) == JOBS
    on_each_node(nodes, 0, "each job once", lambda node: node.lrange(queue.key, 0, -1) == ids)
    on_each_node(nodes, 0, "a key for each job", lambda node: node.dbsize() >= before + JOBS)
    for number in (*range(0, JOBS, 500), JOBS - 1):
        job = queue.fetch_job(ids[number].decode())
        assert job.args == (number,) and job.is_queued, f"job {number} is {job}"
    print(f"RQ enqueued {JOBS} jobs at once")


def behind_one_address(nodes: Nodes) -> None:
    address = f"redis://{nodes.address}:{Service(nodes).port}"
    balanced.registered_script(address)
    balanced.django_set_many(address)
    if tools.optional(tools.system_program, "sidekiq", "ruby-sidekiq"):
        balanced.sidekiq_schedule(address)


@pytest.mark.parametrize("name", ["sizes", pytest.param("drain", marks=pytest.mark.exhaustive)])
def test_sizes(name: str, nodes: Nodes) -> None:
    drain, (memory, drained) = in_node("bullmq-drain"), FORMS[name]
    nodes.extra = {ordinal: {"MEMORY_LIMIT": f"{memory}Mi"} for ordinal in range(3)}
    os.environ["REDIS_URL"] = url(nodes)
    nodes.start_all()
    if name == "sizes":
        django_page(nodes)
        celery_result(nodes)
        rq_jobs(nodes)
        behind_one_address(nodes)
    subprocess.run([*drain, str(drained)], timeout=PATIENCE, check=True)
    within_memory(nodes)
