"""A job queue on three nodes, while leaders are killed and workers restart.

No client is connected to a node that is killed. Each acknowledged job must run, and run only once.
Celery itself sometimes runs a job twice, with Redis too: a worker that is told to stop puts a job
back although one of its processes runs it, or has just done so. Such jobs are counted apart.

With `own`, the nodes of the clients are killed instead, and the last line has the jobs that were
lost or ran twice.

With `shards`, no node is killed. A fourth one is shard 1, and the queue's database moves back and
forth between the shards.

With `restart`, the queue is in database 1, and the node of its clients restarts with data.
"""

import os
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from compat.redis.libraries.restart import restart_under, start_with_data
import pytest
from harness import tools
from harness.fixtures import shown_at_failure
from harness.nodes import Nodes
from harness.resp import Connection
from harness.service import Service, leader
from harness.timeouts import converges, eventually

pytestmark = pytest.mark.lane("redis", "queues")

HERE = Path(__file__).resolve().parent
ROUNDS = int(os.environ.get("REDIS_QUEUE_ROUNDS", "3"))
MORE = 100  # jobs before and after each fault
PATIENCE = 120.0  # seconds

PYTHON = sys.executable
PROCESSES = 2  # of each worker of Celery
CELERY = [PYTHON, "-m", "celery", "-A", "celery_jobs", "worker", "--concurrency", str(PROCESSES)]
FETCHED = 4 * PROCESSES  # jobs that a worker holds or awaits at most, and may lose with its node
SIDEKIQ = ["sidekiq", "-r", "./sidekiq_jobs.rb", "-c", "4"]
# By name: the command of a worker, that of the program that sends jobs, and the key of the queue.
QUEUES = {
    "celery": (CELERY, [PYTHON, "celery_jobs.py"], "celery"),
    "sidekiq": (SIDEKIQ, ["ruby", "sidekiq_jobs.rb"], "queue:default"),
}


class Queue:
    """The workers and the sender, each connected to one node, or to a service in front of all."""

    def __init__(self, name: str, nodes: Nodes, home: Path):
        self.nodes, self.home = nodes, home
        self.service: Service | None = None
        self.database = 0
        self.worker, self.sender, self.key = QUEUES[name]
        self.done, self.end, self.sent = home / "done", home / "end", home / "sent"
        self.done.touch()
        self.processes: list[subprocess.Popen] = []
        self.told_to_stop: dict[int, float] = {}  # the time, by the worker's process

    def start(self, command: list[str], ordinal: int, output: Path) -> subprocess.Popen:
        port = self.service.port if self.service else self.nodes.port(ordinal, 3)
        url = f"redis://{self.nodes.address}:{port}/{self.database}"
        env = os.environ | {"REDIS_URL": url, "JOBS_DONE": str(self.done), "JOBS_END": str(self.end)}
        with open(output, "ab") as stdout, open(self.home / "log", "ab") as log:
            process = subprocess.Popen(command, cwd=HERE, env=env, stdout=stdout, stderr=log)
        self.processes.append(process)
        return process

    def start_worker(self, ordinal: int) -> subprocess.Popen:
        return self.start(self.worker, ordinal, self.home / "log")

    def start_sender(self, ordinal: int) -> subprocess.Popen:
        return self.start(self.sender, ordinal, self.sent)

    def is_empty(self) -> bool:
        node = Connection(self.nodes.address, self.nodes.port(min(self.nodes.processes), 3))
        try:
            node.ask("SELECT", str(self.database))
            return node.ask("LLEN", self.key) == b":0\r\n"
        finally:
            node.close()

    def stop_worker(self, worker: subprocess.Popen) -> None:
        """Lets a worker finish its jobs, and end."""
        self.told_to_stop[worker.pid] = time.time()
        worker.terminate()
        worker.wait(PATIENCE)

    def runs(self) -> Counter:
        return Counter(line.split()[0] for line in self.done.read_text().splitlines())

    def runs_of_stopping_workers(self) -> set[str]:
        """The jobs that workers may have put back although they ran.

        A worker confirms a job when it reads that a process has begun it. So when it stops, the
        last job of each process may be unconfirmed.
        """
        found: set[str] = set()
        runs = [line.split() for line in self.done.read_text().splitlines()]
        for stopped, told in self.told_to_stop.items():
            own = [(job, float(at)) for job, worker, at in runs if int(worker) == stopped]
            before = [job for job, at in own if at < told]
            found.update(before[-PROCESSES:], (job for job, at in own if at >= told))
        return found

    def more(self, when: str) -> None:
        before = len(self.runs())
        eventually(f"more jobs {when}", lambda: len(self.runs()) >= before + MORE, PATIENCE)


def lead(nodes: Nodes, ordinal: int) -> None:
    """Lets this node lead."""
    command = [nodes.binary, "--endpoints", nodes.endpoint(ordinal), "transfer-leader", str(ordinal)]
    subprocess.run(command, capture_output=True, timeout=PATIENCE, check=False)
    assert leader(nodes) == ordinal


def run(queue: Queue, nodes: Nodes, own: bool) -> str:
    victim = leader(nodes)
    others = [ordinal for ordinal in nodes.processes if ordinal != victim]
    if own:
        queue.service = Service(nodes)
    workers = {ordinal: queue.start_worker(ordinal) for ordinal in others}
    sender = queue.start_sender(others[0])
    for turn in range(ROUNDS):
        queue.more("before a node is killed")
        killed = turn % 3 if own else victim
        nodes.kill(killed)
        queue.more("without the node")
        nodes.start(killed)
        nodes.wait_ready()
        eventually("the node to lead again", lambda: lead(nodes, victim) or True)
        restarted = others[turn % 2]
        queue.stop_worker(workers[restarted])
        workers[restarted] = queue.start_worker(restarted)
    whose = "nodes of the clients" if own else "leaders"
    events = f"{ROUNDS} {whose} were killed and workers restarted"
    return finish(queue, sender, list(workers.values()), events, may_lose=own)


def run_on_shards(queue: Queue, nodes: Nodes) -> str:
    listed = ",".join(f"{ordinal // 3}={nodes.endpoint(ordinal)}" for ordinal in range(4))
    nodes.extra = {ordinal: {"SHARDS": listed} for ordinal in range(4)}
    nodes.extra[3] |= {"SHARD": 1, "PEERS": f"3={nodes.address}:{nodes.port(3, 1)}"}
    nodes.start(3)
    nodes.start_all()

    def keyspace(*words: str) -> None:
        command = [nodes.binary, "--endpoints", nodes.endpoint(0), "keyspace", *words]
        done = subprocess.run(command, capture_output=True, timeout=PATIENCE, check=False)
        assert done.returncode == 0, done.stderr

    keyspace("create", "1")
    queue.database = 1
    workers, sender = [queue.start_worker(0), queue.start_worker(3)], queue.start_sender(1)
    for turn in range(1, 2 * ROUNDS + 1):
        queue.more("before a move")
        keyspace("move", "1", "--shard", str(turn % 2))
    return finish(queue, sender, workers, f"the database moved {2 * ROUNDS} times", may_lose=False)


def run_with_restart(queue: Queue, nodes: Nodes) -> str:
    os.environ["REDIS_RESTARTS"] = "1"
    queue.service, queue.database = start_with_data(nodes), 1
    worker, sender = queue.start_worker(0), queue.start_sender(0)
    queue.more("before the restart")
    results: list[str] = []

    def end() -> None:
        # With an unconfirmed job, Celery 5.7 may crash if it reconnects to LOADING, as with Redis.
        enough = len(queue.runs()) + MORE
        eventually("jobs or a crash", lambda: len(queue.runs()) > enough or worker.poll(), PATIENCE)
        has_crashed = queue.key == "celery" and worker.poll()
        workers = [queue.start_worker(0) if has_crashed else worker]
        events = "their node restarted" + (" and the worker crashed" if has_crashed else "")
        results.append(finish(queue, sender, workers, events, may_lose=True))

    restart_under(sender, queue.service, PATIENCE, end)
    lost = set(queue.sent.read_text().split()) - queue.runs().keys()
    assert len(lost) <= FETCHED, results[0]
    return results[0]


def finish(
    queue: Queue,
    sender: subprocess.Popen,
    workers: list[subprocess.Popen],
    events: str,
    may_lose: bool,
) -> str:
    """Lets the queue run empty, and says what became of its jobs."""
    queue.more("after it all")
    queue.end.touch()
    assert sender.wait(PATIENCE) == 0, "the sender failed"
    converges("an empty queue", queue.is_empty, PATIENCE)
    for worker in workers:
        queue.stop_worker(worker)
    sent, runs = set(queue.sent.read_text().split()), queue.runs()
    lost = sorted(sent - runs.keys(), key=int)
    twice = {job for job, count in runs.items() if count > 1}
    by_celery = twice & queue.runs_of_stopping_workers() if queue.key == "celery" else set()
    twice = sorted(twice - by_celery, key=int)
    assert may_lose or not lost + twice, f"lost: {lost[:20]}; ran twice: {twice[:20]}"
    return (
        f"of {len(sent)} jobs, {len(lost)} were lost and {len(twice)} ran twice, while {events}; "
        f"Celery itself repeated {len(by_celery)}"
    )


@pytest.mark.parametrize(
    ("name", "fault"),
    [
        ("celery", "leader"),
        ("sidekiq", "leader"),
        ("sidekiq", "shards"),
        *(pytest.param(name, "restart", marks=pytest.mark.exhaustive) for name in QUEUES),
        *(pytest.param(name, "own", marks=pytest.mark.benchmark) for name in QUEUES),
    ],
)
def test_queue(name: str, fault: str, nodes: Nodes) -> None:
    if name == "sidekiq":
        tools.system_program("sidekiq", "ruby-sidekiq")
    queue = Queue(name, nodes, nodes.home)
    try:
        with shown_at_failure(nodes.home / "log"):
            if fault == "shards":
                result = run_on_shards(queue, nodes)
            elif fault == "restart":
                result = run_with_restart(queue, nodes)
            else:
                nodes.start_all()
                result = run(queue, nodes, fault == "own")
    finally:
        for process in queue.processes:
            process.kill()
            process.wait()
    print(f"{name}: {result}")
