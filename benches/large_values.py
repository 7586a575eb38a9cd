"""Compares SET and GET of 8 MiB with three Valkeys that sync, and times small requests meanwhile.

    python benches/large_values.py LARDER VALKEY_SERVER

Larder runs as three nodes of 512Mi. The Valkeys have `appendfsync always`, and each SET waits for
`WAITAOF 1 1`. One client talks to the leader or the primary. The systems take short turns, because
the speed of a shared machine changes.
"""

import random
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

VALUE = random.Random(0).randbytes(8 << 20)
TURNS, CALLS, KEYS = 9, 8, 4


class Client:
    """A connection that copies as little as Python allows."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")
        self.buffer = memoryview(bytearray(len(VALUE) + 2))

    def send(self, *words: bytes) -> None:
        parts = [b"*%d\r\n" % len(words)]
        for word in words:
            parts += [b"$%d\r\n" % len(word), word, b"\r\n"]
        self.socket.sendall(b"".join(parts))

    def reply(self) -> bytes:
        line = self.replies.readline()
        if line[:1] in (b"-", b""):
            raise ConnectionError(line)
        if line[:1] == b"*":
            return b"".join(self.reply() for _ in range(int(line[1:])))
        if line[:1] == b"$" and int(line[1:]) >= 0:
            self.replies.readinto(self.buffer[: int(line[1:]) + 2])
        return line

    def ask(self, *words: bytes) -> bytes:
        self.send(*words)
        return self.reply()


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])


def start(stack: ExitStack, command: list[str]) -> None:
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    stack.callback(process.wait)
    stack.callback(process.kill)


def until(found: Callable[[], int]) -> int:
    end = time.monotonic() + 60
    while time.monotonic() < end:
        try:
            if number := found():
                return number
        except OSError:
            pass
        time.sleep(0.1)
    raise TimeoutError("the servers did not start")


def larder(stack: ExitStack, binary: str, home: Path) -> int:
    """Starts three nodes, and returns the Redis port of their leader."""
    kinds = ("client", "peer", "http", "redis")
    nodes = [{kind: free_port() for kind in kinds} for _ in range(3)]
    peers = ",".join(f"{name}=127.0.0.1:{ports['peer']}" for name, ports in enumerate(nodes))
    for name, ports in enumerate(nodes):
        flags = [f"--{kind}-addr=127.0.0.1:{port}" for kind, port in ports.items()]
        flags += [f"--name={name}", f"--peers={peers}", f"--data-dir={home / str(name)}"]
        start(stack, [binary, "serve", "--memory-limit=512Mi", *flags])
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def leader() -> int:
        for ports in nodes:
            metrics = opener.open(f"http://127.0.0.1:{ports['http']}/metrics").read()
            if b'larder_raft_role{role="leader"} 1' in metrics:
                Client(ports["redis"]).ask(b"SET", b"small", b"1")
                return ports["redis"]
        return 0

    return until(leader)


def valkey(stack: ExitStack, binary: str, home: Path) -> int:
    """Starts a primary with two replicas, and returns its port."""
    ports = [free_port() for _ in range(3)]
    for port in ports:
        (directory := home / f"valkey-{port}").mkdir()
        flags = f"--port {port} --bind 127.0.0.1 --appendonly yes --appendfsync always"
        flags += " --repl-diskless-sync-delay 0"
        flags += f" --replicaof 127.0.0.1 {ports[0]}" if port != ports[0] else ""
        start(stack, [binary, *flags.split(), "--dir", str(directory), "--save", ""])

    def replicated() -> int:
        client = Client(ports[0])
        client.ask(b"SET", b"small", b"1")
        return ports[0] if client.ask(b"WAITAOF", b"1", b"2", b"2000") == b":1\r\n:2\r\n" else 0

    return until(replicated)


def prompt(port: int, is_wanted: threading.Event) -> None:
    """A replica reports a sync only after a second, unless a WAIT makes the primary ask for it."""
    client = Client(port)
    with suppress(OSError):
        while is_wanted.wait():
            client.ask(b"WAIT", b"3", b"1")
            time.sleep(0.003)


def write(client: Client, waits: bool, key: bytes) -> None:
    client.send(b"SET", key, VALUE)
    if waits:
        client.ask(b"WAITAOF", b"1", b"1", b"0")
    client.reply()


def rate(call: Callable[[bytes], object]) -> float:
    begun = time.perf_counter()
    for number in range(CALLS):
        call(b"large:%d" % (number % KEYS))
    return CALLS / (time.perf_counter() - begun)


def compare(name: str, calls: Sequence[Callable[[bytes], object]]) -> None:
    turns = [[rate(call) for call in calls] for _ in range(TURNS)]
    own, peer = (statistics.median(rates) for rates in zip(*turns, strict=True))
    print(f"{name}: Larder {own:.1f}/s, Valkey {peer:.1f}/s, ratio {own / peer:.2f}")


def small_waits(port: int) -> list[float]:
    """For each of some large SETs, the longest small SET of another client meanwhile, in ms."""
    large, small, longest = Client(port), Client(port), []
    for number in range(40):
        writer = threading.Thread(target=write, args=(large, False, b"large:%d" % (number % KEYS)))
        writer.start()
        waits = [0.0]
        while writer.is_alive():
            begun = time.perf_counter()
            small.ask(b"SET", b"small", b"1")
            waits.append(1000 * (time.perf_counter() - begun))
        longest.append(max(waits))
    return longest


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="larder-bench-") as home, ExitStack() as stack:
        port = larder(stack, sys.argv[1], Path(home))
        peer_port, is_wanted = valkey(stack, sys.argv[2], Path(home)), threading.Event()
        threading.Thread(target=prompt, args=(peer_port, is_wanted), daemon=True).start()
        clients = [Client(port), Client(peer_port)]
        sets = [partial(write, clients[0], False), partial(write, clients[1], True)]
        gets = [partial(client.ask, b"GET") for client in clients]
        is_wanted.set()
        compare("SET", sets)
        is_wanted.clear()
        compare("GET", gets)
        longest = small_waits(port)
        median = statistics.median(longest)
        label = "slowest small SET during a large one"
        print(f"{label}: median {median:.0f} ms, maximum {max(longest):.0f} ms")


if __name__ == "__main__":
    main()
