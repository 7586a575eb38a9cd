"""The servers between which data travel: Larder with several shards, and Redis or Valkey."""

import socket
import subprocess
from pathlib import Path
from typing import Self

from harness.installation import Installation
from harness.resp import Client, ReplyError
from harness.timeouts import eventually

#: The databases with data, and the one to which MOVE and COPY go. Larder has 1 and 5 on shard 1.
DATABASES, SPARE = (0, 1, 3), 5


def run(line: list, **options) -> bytes:
    """Runs a program that must succeed. Returns its output."""
    done = subprocess.run(line, capture_output=True, timeout=300, check=False, **options)
    said = (done.stderr + done.stdout[-300:] * (b"errors" in done.stdout[-300:]))[-1000:]
    assert done.returncode == 0, f"{line[1:3]}: exit code {done.returncode}: {said}"
    return done.stdout


class Server:
    """What both kinds of servers can do."""

    address: tuple[str, int]

    def connect(self) -> Client:
        return Client(self.address)

    def write(self, databases: dict[int, list], unknown: tuple[str, ...] = ()) -> None:
        """Runs commands, except for those that the server does not know."""
        client = self.connect()
        for database, commands in databases.items():
            client.call("SELECT", database)
            for command in commands:
                if command[0] not in unknown:
                    client.call(*command)
        client.close()

    def clear(self) -> None:
        self.write({0: [["FLUSHALL"], ["FUNCTION", "FLUSH"]]})


class Larder(Installation, Server):
    """Shards of one node each, with the chart's memory."""

    flags = ("--snapshot-log-bytes", "4Mi")

    def __init__(self, binary: str, home: Path, shards: int = 2):
        super().__init__(binary, home, [1] * shards)
        self.address = self.owner.address()

    def create_keyspaces(self) -> None:
        self.command(self.owner, "keyspace", "set", "default", "--policy", "noeviction")
        for name, shard, size in ("1", "1", "4MiB"), ("3", "0", "4MiB"), ("5", "1", "64MiB"):
            settings = ["--shard", shard, "--max-memory", size, "--policy", "noeviction"]
            self.command(self.owner, "keyspace", "create", name, *settings)

    def tool(self, *arguments, stdin: bytes = b"") -> bytes:
        line = [self.binary, *arguments, "--endpoints", self.owner.endpoint()]
        return run(line, env=self.env, input=stdin)

    def spread(self) -> None:
        """Spreads databases 0 and 1 over all shards. Database 3 stays an ordinary keyspace."""
        for name in "default", "1":
            self.tool("keyspace", "spread", name, "--force", "--no-wait")
        for name in "default", "1":
            self.tool("keyspace", "spread", name, "--force")
        self.is_spread = True
        assert self.owners() == len(self.nodes), "some shards have no slots"

    def owners(self) -> int:
        """How many shards have slots of database 0."""
        client = Client(self.owner.address("redis-cluster"))
        ranges = client.call("CLUSTER", "SLOTS")
        client.close()
        return len({primary[1] for _, _, primary in ranges})

    def kill_and_restart(self) -> None:
        self.kill()
        for node in self.nodes:
            self.spawn(node)
        for database in DATABASES:
            eventually("the nodes", lambda n=database: self.serves(n))

    def serves(self, database: int) -> bool:
        """Returns True, or raises the error of the attempt."""
        self.write({database: [["DBSIZE"]]})
        return True


class Redis(Server):
    """A Redis or Valkey server. As a context manager, it runs."""

    def __init__(self, binary: str, host: str, home: Path):
        with socket.create_server((host, 0)) as listener:
            self.address = listener.getsockname()
        self.line = [binary, "--bind", host, "--port", str(self.address[1]), "--save", ""]
        self.line += ["--dir", str(home), "--protected-mode", "no"]
        self.url = f"redis://{host}:{self.address[1]}"

    def knows(self, command: str) -> bool:
        client = self.connect()
        (reply,) = client.pipeline([[command]])
        client.close()
        return not (isinstance(reply, ReplyError) and "unknown command" in str(reply))

    def __enter__(self) -> Self:
        self.process = subprocess.Popen(self.line, stdout=subprocess.DEVNULL)
        eventually("the server", lambda: self.knows("PING"))
        return self

    def __exit__(self, *_) -> None:
        self.process.kill()
        self.process.wait()
