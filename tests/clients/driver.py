"""Runs a driver program, and exchanges the lines that scenarios.py defines."""

import os
import queue
import shlex
import subprocess
import threading
from contextlib import suppress

from timeouts import TimedOut

TIMEOUT_MS = 60_000  # of a call that must succeed
REPLY_LIMIT = 150.0  # seconds


class Driver:
    """A connected driver. As a context manager, it kills the program at the end."""

    def __init__(self, name: str, command: str, variables: dict[str, str]):
        self.name = name
        env = {key: value for key, value in os.environ.items() if not key.startswith("LARDER_")}
        self.process = subprocess.Popen(
            shlex.split(command),
            env=env | {"GRPC_VERBOSITY": "ERROR"} | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.replies: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        for line in self.process.stdout:
            self.replies.put(line)
        self.replies.put("")

    def send(self, *words) -> None:
        self.command = " ".join(map(str, words))
        # If the program has ended, `receive` reports it.
        with suppress(BrokenPipeError):
            self.process.stdin.write(self.command + "\n")
            self.process.stdin.flush()

    def receive(self) -> list[str]:
        with suppress(queue.Empty):
            line = self.replies.get(timeout=REPLY_LIMIT)
            assert line, f"{self.name}: the driver ended during `{self.command[:80]}`"
            return line.split()
        raise TimedOut(f"{self.name}: no reply to `{self.command[:80]}` in {REPLY_LIMIT} s")

    def ask(self, *words) -> list[str]:
        self.send(*words)
        return self.receive()

    def describe(self, reply: list[str]) -> str:
        return f"{self.name}: `{self.command[:80]}` got `{' '.join(reply)[:400]}`"

    def ok(self, *words) -> list[str]:
        """The words of a reply that must be a success."""
        reply = self.ask(*words)
        assert reply[0] == "ok", self.describe(reply)
        return reply[1:]

    def expect(self, command: str, expected: str) -> None:
        """Compares the whole reply, or the first words of an error."""
        reply, words = self.ask(command), expected.split()
        found = reply[: len(words)] if reply[0] == "error" else reply
        assert found == words, f"{self.describe(reply)}, expected `{expected[:80]}`"

    def connect(self, keyspace="default", timeout_ms=TIMEOUT_MS, idle_ms=600_000) -> None:
        self.ok("connect", keyspace, timeout_ms, idle_ms)

    def __enter__(self) -> "Driver":
        return self

    def __exit__(self, *_) -> None:
        self.process.kill()
        self.process.wait()
