"""Tests the retry policy of docs/stubs.md with a directory's counter program, while nodes die.

The program's commands are the second block in the directory's README.md. With `planted`, the test
passes only if retries of all writes are found to be wrong.

The programs load their service configs from examples/retry-*.json, which must equal the guide's.

Each increment has its own key, so the key's final value says how often the increment was applied.
The program reaches each node through a proxy. The proxy can drop the reply to a chosen request, so
a fault always comes after a write is applied and before the program knows it.
"""

import json
import os
import queue
import re
import shutil
import signal
import socket
import subprocess
import threading
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from harness.fixtures import shown_at_failure
from harness.nodes import Nodes
from harness.resp import Connection
from harness.service import leader
from harness.timeouts import TimedOut, converges, eventually

ROOT = Path(__file__).resolve().parents[3]
BUILD_LIMIT = 600.0  # seconds for compiling and starting the program
REPLY_LIMIT = 60.0  # seconds for one command, above all deadlines of the programs together
TRIES = 10  # how often a fault is repeated until it has the intended effect
KEY = re.compile(rb"counters/\d{6}")
# The gRPC messages of a health watch, with their length prefix.
SERVING, NOT_SERVING = b"\0\0\0\0\2\x08\1", b"\0\0\0\0\2\x08\2"
# The values that a key may have, by command and by the outcome that the program has printed.
ALLOWED = {
    ("incr", "applied"): [1],
    ("incr", "not-applied"): [0],
    ("incr", "unknown"): [0, 1],
    ("incr-once", "applied"): [1],
}


def guide_policy(directory: Path) -> dict:
    """Returns the guide's retry policy. Fails if the examples have a different one."""
    guide = (ROOT / "docs/stubs.md").read_text()
    blocks = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)
    (configs,) = (block for block in blocks if "retryPolicy" in block)
    names: dict = {}
    exec(configs, names)
    for name, file in ("retry_reads", "retry-reads.json"), ("retry_all", "retry-all.json"):
        found = json.loads((directory.parent / file).read_text())
        expected = names[name] | names["failover"]
        assert found == expected, f"{file} differs from `{name} | failover` in docs/stubs.md"
    return names["retries"]


@dataclass
class Link:
    """A connection of the program to a node."""

    ordinal: int
    sockets: tuple[socket.socket, socket.socket]
    drops_replies: bool = False

    def cut(self) -> None:
        for end in self.sockets:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


class Cluster:
    """The nodes, each behind a proxy that listens only while its node runs."""

    def __init__(self, nodes: Nodes):
        self.nodes = nodes
        self.listeners: dict[int, socket.socket] = {}
        self.ports = dict.fromkeys(range(3), 0)
        self.serving = 0  # the node that has received the latest command
        self.target: tuple[bytes, int] = (b"", 0)  # a key, and how many of its replies to drop
        self.dropping: list[Link] = []
        self.hides_unreadiness = False  # health watches then report SERVING
        for ordinal in range(3):
            self.start(ordinal)
        nodes.wait_ready()

    def endpoint(self, ordinal: int) -> str:
        return f"{self.nodes.address}:{self.ports[ordinal]}"

    def start(self, ordinal: int) -> None:
        listener = socket.create_server((self.nodes.address, self.ports[ordinal]))
        self.listeners[ordinal], self.ports[ordinal] = listener, listener.getsockname()[1]
        threading.Thread(target=self.accept, args=(listener, ordinal), daemon=True).start()
        # The Rust client also connects to the addresses that the nodes advertise.
        self.nodes.extra[ordinal] = {"ADVERTISE_CLIENT": self.endpoint(ordinal)}
        self.nodes.start(ordinal)

    def kill(self, ordinal: int) -> None:
        with self.listeners.pop(ordinal) as listener:
            listener.shutdown(socket.SHUT_RDWR)
        self.nodes.kill(ordinal)

    def restart(self, ordinal: int) -> None:
        self.start(ordinal)
        self.nodes.wait_ready()

    def accept(self, listener: socket.socket, ordinal: int) -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                threading.Thread(target=self.forward, args=(client, ordinal), daemon=True).start()

    def forward(self, client: socket.socket, ordinal: int) -> None:
        address = (self.nodes.address, self.nodes.port(ordinal, 0))
        with suppress(OSError), client, socket.create_connection(address) as node:
            link = Link(ordinal, (client, node))
            for end in link.sockets:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            replies = threading.Thread(target=self.forward_replies, args=(link,), daemon=True)
            replies.start()
            with suppress(OSError):
                while data := client.recv(65536):
                    self.inspect(link, data)
                    node.sendall(data)
            link.cut()
            replies.join()

    def inspect(self, link: Link, request: bytes) -> None:
        target, count = self.target
        for key in KEY.findall(request):
            self.serving = link.ordinal
            if key == target and len(self.dropping) < count and not link.drops_replies:
                link.drops_replies = True
                self.dropping.append(link)

    def forward_replies(self, link: Link) -> None:
        client, node = link.sockets
        with suppress(OSError):
            while data := node.recv(65536):
                if self.hides_unreadiness:
                    data = data.replace(NOT_SERVING, SERVING)
                if not link.drops_replies:
                    client.sendall(data)
        link.cut()

    def drop_replies(self, key: str, count: int) -> None:
        """The next `count` connections that carry the key deliver no more replies."""
        self.dropping = []
        self.target = (key.encode(), count)

    def deliver_replies(self) -> None:
        self.target = (b"", 0)
        for link in self.dropping:
            link.cut()

    def values(self, keys: list[str]) -> list[int]:
        """Reads counters through the Redis port, so that no code under test is involved."""
        connection = Connection(self.nodes.address, self.nodes.port(leader(self.nodes), 3))
        try:
            replies = [connection.ask("GET", key) for key in keys]
        finally:
            connection.close()
        return [0 if reply == b"$-1\r\n" else int(reply.split(b"\r\n")[1]) for reply in replies]


class Program:
    """A counter program. As a context manager, it kills the program at the end."""

    def __init__(self, directory: Path, endpoints: list[str], errors: Path):
        commands = (directory / "README.md").read_text().split("```sh\n")[2].split("```")[0]
        with open(errors, "wb") as file:
            self.process = subprocess.Popen(
                ["bash", "-ec", commands],
                cwd=directory,
                env=os.environ | {"LARDER_ENDPOINTS": ",".join(endpoints)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=file,
                bufsize=0,
                start_new_session=True,
            )
        self.errors = errors
        self.lines: queue.Queue[bytes | None] = queue.Queue()
        self.commands: dict[str, str] = {}  # of the increments, by key
        self.outcomes: dict[str, str] = {}
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        for line in self.process.stdout:
            if found := KEY.search(line):
                self.lines.put(line[found.start() :])
            else:
                with open(self.errors, "ab") as file:
                    file.write(line)
        self.lines.put(None)

    def new_key(self, command: str) -> str:
        key = f"counters/{len(self.commands):06}"
        self.commands[key] = command
        return key

    def send(self, command: str, key: str) -> None:
        # If the program has ended, `result` reports it.
        with suppress(BrokenPipeError):
            self.process.stdin.write(f"{command} {key}\n".encode())

    def has_result(self) -> bool:
        return not self.lines.empty()

    def result(self, limit: float = REPLY_LIMIT) -> list[str]:
        """The words that the program prints for the next command, without the key."""
        with suppress(queue.Empty):
            line = self.lines.get(timeout=limit)
            assert line, f"the program ended with {self.process.wait(REPLY_LIMIT)}"
            key, *words = line.decode().split()
            self.outcomes.setdefault(key, words[0])
            return words
        raise TimedOut(f"waited {limit} s for the program's next result")

    def increment(self, command: str, limit: float = REPLY_LIMIT) -> str:
        self.send(command, self.new_key(command))
        return self.result(limit)[0]

    def reconnect(self) -> None:
        """Waits until the program's writes succeed, in a session and without one."""
        self.increment("incr-once", BUILD_LIMIT)
        eventually("a write", lambda: self.process.poll() or self.increment("incr") == "applied")

    def finish(self) -> None:
        self.process.stdin.close()
        code = self.process.wait(REPLY_LIMIT)
        assert code == 0, f"the program ended with {code}"

    def __enter__(self) -> "Program":
        return self

    def __exit__(self, *_) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Faults:
    """Each fault begins and ends with three ready nodes."""

    def __init__(self, cluster: Cluster, program: Program):
        self.cluster, self.program = cluster, program

    def await_dropped_reply(self, key: str, count: int = 1) -> bool:
        """Waits until `count` replies are dropped and the key exists, or the program gives up."""

        def dropped() -> bool:
            return len(self.cluster.dropping) >= count and self.cluster.values([key]) != [0]

        eventually(f"reply {count} for {key}", lambda: self.program.has_result() or dropped())
        return not self.program.has_result()

    def lose_reply(self, command: str, key: str | None = None, count: int = 1) -> str:
        """Sends a command whose reply the proxy drops, and returns its key."""
        for _ in range(TRIES):
            self.program.reconnect()
            target = key or self.program.new_key(command)
            self.cluster.drop_replies(target, count)
            self.program.send(command, target)
            if self.await_dropped_reply(target):
                return target
            self.program.result()
            self.cluster.deliver_replies()
        raise TimedOut(f"`{command}` ended {TRIES} times before a node had applied it")

    def kill_before_reply(self, command: str, key: str | None = None) -> list[str]:
        """A node executes a command, and dies before the program has the reply."""
        self.lose_reply(command, key)
        victim = self.cluster.dropping[0].ordinal
        self.cluster.kill(victim)
        result = self.program.result()
        self.cluster.restart(victim)
        return result

    def delay_reply(self) -> None:
        """A write without a session is applied, but the deadline passes first."""
        self.lose_reply("incr")
        self.program.result()
        self.cluster.deliver_replies()

    def exhaust_attempts(self, attempts: int) -> None:
        """A write in a session loses the reply to each attempt of the policy."""
        key = self.lose_reply("incr-once", count=attempts)
        for attempt in range(attempts):
            if self.await_dropped_reply(key, attempt + 1):
                self.cluster.dropping[attempt].cut()
        self.program.result()
        self.cluster.deliver_replies()

    def lose_quorum(self) -> None:
        """The program's node is left alone, until the program reports a write as not applied."""
        self.program.reconnect()
        first, second = sorted(set(range(3)) - {self.cluster.serving})
        # grpc-java sends nothing to an unready node, so it meets a refusal only until the health
        # watch reports the loss of the quorum. The proxy keeps that window open.
        self.cluster.hides_unreadiness = True
        self.cluster.kill(first)
        self.cluster.kill(second)
        converges(
            "a write that is reported as not applied, without a quorum",
            lambda: self.program.increment("incr") == "not-applied",
            REPLY_LIMIT,
        )
        self.cluster.hides_unreadiness = False
        # With one node back, the survivor's longer log wins, and its pending writes are committed.
        self.cluster.restart(first)
        self.cluster.restart(second)

    def pause_node(self) -> None:
        """A node keeps its connections, and never replies. The program must stop using it."""
        self.program.reconnect()
        victim = self.cluster.nodes.processes[self.cluster.serving]
        victim.send_signal(signal.SIGSTOP)
        try:
            eventually(
                "9 writes in a row beside a paused node",
                lambda: all(self.program.increment("incr") == "applied" for _ in range(9)),
                REPLY_LIMIT,
            )
        finally:
            victim.send_signal(signal.SIGCONT)
        self.cluster.nodes.wait_ready()

    def kill_leader_under_load(self) -> None:
        """The leader dies at an arbitrary point of a series of increments."""
        self.program.reconnect()
        victim, commands = leader(self.cluster.nodes), ["incr", "incr-once"] * 100
        for command in commands:
            self.program.send(command, self.program.new_key(command))
        for index in range(len(commands)):
            self.program.result()
            if index == 10:
                self.cluster.kill(victim)
        self.cluster.restart(victim)

    def violations(self) -> list[str]:
        """The increments whose counter contradicts the outcome that the program has printed."""
        commands, outcomes = self.program.commands, self.program.outcomes
        values = eventually("the counters", lambda: self.cluster.values(list(commands)))
        return [
            f"`{command} {key}` was reported as {outcomes[key]}, and the counter is {value}"
            for (key, command), value in zip(commands.items(), values, strict=True)
            if value not in ALLOWED.get((command, outcomes[key]), [])
        ]


def check(faults: Faults, policy: dict) -> str:
    faults.lose_quorum()
    faults.delay_reply()
    faults.kill_before_reply("incr")
    # One call of the program must be enough, or the library does not follow the service config.
    results = (faults.kill_before_reply("incr-once") for _ in range(TRIES))
    assert ["applied", "1"] in results, "the library does not retry a write in a session"
    faults.exhaust_attempts(policy["maxAttempts"])
    first_key = next(iter(faults.program.commands))
    read = faults.kill_before_reply("get", first_key)
    assert read == ["1"], f"`get {first_key}` printed {read}"
    faults.pause_node()
    faults.kill_leader_under_load()
    faults.program.finish()
    violations = faults.violations()
    assert not violations, "; ".join(violations)
    counts = sorted(Counter(faults.program.outcomes.values()).items())
    return "no increment counted twice: " + ", ".join(f"{n} {outcome}" for outcome, n in counts)


def check_planted(faults: Faults, _policy: dict) -> str:
    for _ in range(TRIES):
        faults.kill_before_reply("incr")
        if violations := faults.violations():
            return f"the planted policy is found: {violations[0]}"
    raise AssertionError("gRPC retries writes without a session, and the test does not notice")


def plant(directory: Path, home: Path, policy: dict) -> Path:
    """Copies the program, with a policy that retries every call after UNAVAILABLE."""
    unsafe = policy | {"retryableStatusCodes": ["UNAVAILABLE"]}
    config = {"methodConfig": [{"name": [{}], "retryPolicy": unsafe}]}
    (home / "retry-reads.json").write_text(json.dumps(config))
    shutil.copy(directory.parent / "retry-all.json", home)
    return shutil.copytree(directory, home / directory.name, symlinks=True)


def run(directory: Path, nodes: Nodes, planted: bool = False) -> None:
    home = nodes.home
    policy = guide_policy(directory)
    if planted:
        directory = plant(directory, home, policy)
    cluster = Cluster(nodes)
    # The Rust client begins with the first address, and so does gRPC with the planted
    # policy. There it is a follower's, so that the retry waits for no election.
    first = leader(nodes) + planted
    endpoints = [cluster.endpoint((first + step) % 3) for step in range(3)]
    with (
        shown_at_failure(home / "errors") as errors,
        Program(directory, endpoints, errors) as program,
    ):
        print((check_planted if planted else check)(Faults(cluster, program), policy))
