"""The installations of test_scenarios.py, and their faults."""

import hashlib
import json
import os
import shutil
import signal
import subprocess
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count, permutations
from pathlib import Path

from harness.nodes import Nodes
from harness.relay import Relay
from harness.resp import Connection
from harness.shards import slot_of
from harness.timeouts import eventually

ROLE_TOKEN = "the-token-of-the-role-shop"
OLD_ROLE_TOKEN = "the-old-token-of-the-role-shop"


class Fixture(Nodes):
    """Nodes, with the environment variables that lead a client to them."""

    variables: dict[str, str]

    def begin(self) -> None:
        """Starts the nodes, and sets `variables`."""
        raise NotImplementedError

    def redis(self, *words: str) -> bytes:
        """Uses the Redis port, which has no relay."""
        connection = Connection(self.address, self.port(0, 3))
        try:
            return connection.ask(*words)
        finally:
            connection.close()

    def stored(self, key: str) -> str:
        """The key's value, or "" if the key is missing."""
        return self.redis("GET", key).split(b"\r\n")[1].decode()

    def let_pass(self, seconds: int) -> None:
        """Waits for the replicated clock, by which sessions expire."""
        assert self.redis("SET", "timer", "running", "EX", str(seconds)) == b"+OK\r\n"
        eventually("the timer", lambda: self.redis("EXISTS", "timer") == b":0\r\n", 90)


class SingleNode(Fixture):
    """One node, for the faults of an application. Its largest value has 4 MiB."""

    def begin(self) -> None:
        self.extra[0] = {
            "PEERS": f"0={self.address}:{self.port(0, 1)}",
            "MEMORY_LIMIT": "256Mi",
            "MAX_WATCHES": 8192,
            "KEYSPACES": "small:1Mi:noeviction",
        }
        self.variables = {"LARDER_ENDPOINTS": self.endpoint(0)}
        self.start(0)
        self.wait_ready()


class Cluster(Fixture):
    """Three nodes, with a relay between each pair of them and in front of each."""

    def begin(self) -> None:
        host, ordinals = self.address, range(3)
        self.links = {
            (source, target): Relay(host, [self.port(target, 1)])
            for source, target in permutations(ordinals, 2)
        }
        self.fronts = [Relay(host, [self.port(ordinal, 0)]) for ordinal in ordinals]
        for source in ordinals:
            peers = {to: link.endpoint for (of, to), link in self.links.items() if of == source}
            peers[source] = f"{host}:{self.port(source, 1)}"
            self.extra[source] = {
                "PEERS": ",".join(f"{name}={peers[name]}" for name in ordinals),
                # The Rust client also connects to the addresses that the nodes advertise.
                "ADVERTISE_CLIENT": self.fronts[source].endpoint,
            }
        self.variables = {"LARDER_ENDPOINTS": ",".join(front.endpoint for front in self.fronts)}
        self.start_all()

    def leader(self, among: Iterable[int] = range(3)) -> int:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def leads(ordinal: int) -> bool:
            url = f"http://{self.address}:{self.port(ordinal, 2)}/metrics"
            return b'larder_raft_role{role="leader"} 1' in opener.open(url, timeout=10).read()

        return eventually("a leader", lambda: list(filter(leads, among)))[0]

    @contextmanager
    def killed(self, ordinal: int) -> Iterator[None]:
        self.kill(ordinal)
        try:
            yield
        finally:
            self.start(ordinal)
        self.wait_ready()

    @contextmanager
    def paused(self, *ordinals: int) -> Iterator[None]:
        with stopped([self.processes[ordinal] for ordinal in ordinals]):
            yield
        self.wait_ready()

    @contextmanager
    def cut_off(self, ordinal: int) -> Iterator[None]:
        """The node loses its peers, and keeps its clients."""
        links = [link for pair, link in self.links.items() if ordinal in pair]
        for link in links:
            link.cut()
        try:
            yield
        finally:
            for link in links:
                link.heal()
        self.wait_ready()

    def restart(self, ordinal: int) -> None:
        self.processes[ordinal].terminate()
        assert self.processes[ordinal].wait(90) == 0, f"node {ordinal} did not stop cleanly"
        self.start(ordinal)
        self.wait_ready()


class TwoShards(Fixture):
    """Two shards of one node each, over which `default` is spread."""

    def __init__(self, binary: str, home: Path):
        super().__init__(binary, home, (1, 1))

    def begin(self) -> None:
        self.variables = {"LARDER_ENDPOINTS": f"{self.endpoint(0)},{self.endpoint(1)}"}
        self.start_all()
        command = [self.binary, "--timeout", "30s", "keyspace", "spread", "default"]
        run = partial(subprocess.run, command, env=self.variables, capture_output=True, timeout=90)
        # It is refused until the shards have reached each other.
        eventually("the spread", lambda: run().returncode == 0, 90)

    def sessions(self) -> int:
        command = [self.binary, "--output", "json", "session", "list"]
        listing = subprocess.check_output(command, env=self.variables, timeout=90)
        return len(json.loads(listing)["sessions"])

    def tag_on(self, shard: int, number: int) -> str:
        """A hash tag of the shard, which differs for each number."""
        tags = (f"{{{number}.{attempt}}}" for attempt in count())
        return next(tag for tag in tags if slot_of(tag.encode()) // 8192 == shard)

    @contextmanager
    def down(self, shard: int) -> Iterator[None]:
        """Kills shard 0, or pauses shard 1."""
        if shard == 0:
            self.kill(0)
        try:
            with stopped([self.processes[1]] if shard else []):
                yield
        finally:
            if shard == 0:
                self.start(0)
        self.wait_ready()


class SecureShards(Fixture):
    """Two shards of one node each, with TLS. The clients' role may write the keyspace `shop`."""

    def begin(self) -> None:
        keys, client_keys = self.home / "keys", self.home / "client-keys"
        self.admin = {}
        self.larder("--tls-name", "cache.example", "init-keys", str(keys))
        client_keys.mkdir()
        shutil.copy(keys / "ca.crt", client_keys)
        (client_keys / "token").write_text(f"# a comment\n{ROLE_TOKEN}\n")
        self.roles = self.home / "roles.toml"
        self.accept(ROLE_TOKEN, OLD_ROLE_TOKEN)
        for shard in range(2):
            self.extra[shard] = {
                "NAME": 0,
                "PEERS": f"0={self.address}:{self.port(shard, 1)}",
                "SHARD": shard,
                "SHARDS": f"0={self.endpoint(0)},1={self.endpoint(1)}",
                "KEYS_DIR": keys,
                "ACCESS_FILE": self.roles,
                "PLAINTEXT": "clients",  # as in the chart, for clients with only a token
            }
            self.start(shard)
        self.wait_ready()
        self.admin = {"LARDER_ENDPOINTS": self.endpoint(0), "LARDER_KEYS_DIR": str(keys)}
        self.variables = {
            "LARDER_ENDPOINTS": self.endpoint(0),
            "LARDER_KEYS_DIR": str(client_keys),
            "LARDER_TLS_NAME": "cache.example",
        }
        self.larder("keyspace", "create", "shop", "--max-memory", "64MiB")
        # It is refused until the shards have reached each other.
        eventually("the spread", lambda: self.larder("keyspace", "spread", "shop") is None, 90)

    def accept(self, *tokens: str) -> None:
        """Sets the tokens of the role. A running node reads them within 10 s."""
        digests = [f"sha256:{hashlib.sha256(token.encode()).hexdigest()}" for token in tokens]
        replace(self.roles, f'[roles.shop]\nwrite = ["shop"]\ntokens = {json.dumps(digests)}\n')

    def larder(self, *arguments: str) -> None:
        """Runs the command line as an administrator."""
        command = [self.binary, "--timeout", "30s", *arguments]
        done = subprocess.run(command, env=self.admin, capture_output=True, text=True, timeout=90)
        assert done.returncode == 0, f"larder {' '.join(arguments)}: {done.stderr}"

    def other_authority(self) -> Path:
        """A directory with the role's token, and the CA of another cluster."""
        other = self.home / "other-keys"
        subprocess.run([self.binary, "init-keys", other], env={}, capture_output=True, check=True)
        (other / "admin-token").unlink()
        (other / "token").write_text(ROLE_TOKEN)
        return other


def replace(file: Path, text: str) -> None:
    """Writes a file atomically."""
    new = file.with_suffix(".new")
    new.write_text(text)
    new.replace(file)


@contextmanager
def stopped(processes: list[subprocess.Popen]) -> Iterator[None]:
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    try:
        # On a busy host, a process runs on until one of its threads has taken the signal.
        for process in processes:
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)
