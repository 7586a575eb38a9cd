"""Sidekiq itself in Redis database 1, with the jobs of tests/compat/redis/queues."""

import os
import shutil
import subprocess
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import quote

from .jobs import DATABASE
from .kube import Failed, Skipped, converges, eventually
from .watch import Pod

JOBS = Path(__file__).parents[3] / "compat" / "redis" / "queues"
PATIENCE = 120  # seconds


class Sidekiq:
    """A worker at each of the pods, and a sender at the first one. They end with `stack`."""

    def __init__(self, stack: ExitStack, pods: list[Pod], password: str):
        if not shutil.which("sidekiq"):
            raise Skipped("needs Sidekiq; install ruby-sidekiq")
        self.stack, self.password = stack, password
        home = Path(stack.enter_context(TemporaryDirectory()))
        self.done, self.end = home / "done", home / "end"
        self.sent, self.log = home / "sent", home / "log"
        self.done.touch()
        worker = ["sidekiq", "-r", "./sidekiq_jobs.rb", "-c", "4"]
        self.workers = [self.start(worker, pod, self.log) for pod in pods]
        self.sender = self.start(["ruby", "sidekiq_jobs.rb"], pods[0], self.sent)

    def start(self, command: list[str], pod: Pod, output: Path) -> subprocess.Popen:
        url = f"redis://:{quote(self.password, safe='')}@{pod.ip}:6379/{DATABASE}"
        env = os.environ | {"REDIS_URL": url, "JOBS_DONE": self.done, "JOBS_END": self.end}
        with open(output, "ab") as stdout, open(self.log, "ab") as log:
            process = subprocess.Popen(command, cwd=JOBS, env=env, stdout=stdout, stderr=log)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def runs(self) -> list[list[str]]:
        """The number and the worker's process of each job that ran."""
        return [line.split()[:2] for line in self.done.read_text().splitlines()]

    def go_on(self, count: int = 100) -> None:
        """Waits until each worker has run this many more jobs."""
        before = len(self.runs())

        def worked() -> bool:
            seen = Counter(worker for _, worker in self.runs()[before:])
            if any(seen[str(worker.pid)] < count for worker in self.workers):
                raise Failed(f"jobs of each worker: {seen}; {self.log.read_text()[-1000:]}")
            return True

        eventually("Sidekiq to go on", worked, PATIENCE)

    def verify(self) -> None:
        """Ends the sender, and fails unless each job ran once and nothing failed."""
        self.end.touch()
        if self.sender.wait(PATIENCE):
            raise Failed(f"Sidekiq's sender failed: {self.log.read_text()[-1000:]}")
        sent = Counter(self.sent.read_text().split())
        converges("Sidekiq to run all jobs", lambda: len(self.runs()) >= len(sent), PATIENCE)
        ran = Counter(job for job, _ in self.runs())
        if ran != sent:
            lost, repeated = list(sent - ran), list(ran - sent)
            raise Failed(f"Sidekiq lost {lost[:5]}, and repeated {repeated[:5]}")
        errors = [line for line in self.log.read_text().splitlines() if " ERROR: " in line]
        if errors:
            raise Failed(f"Sidekiq logged {len(errors)} errors: {errors[:3]}")
        print(f"  Sidekiq: {len(sent)} jobs, each ran once")
