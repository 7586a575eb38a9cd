"""Clients that break the protocol or never read: the node's memory stays, and others are served."""

import socket
import time
from pathlib import Path

from harness.resp import Connection, request

MIB = 1 << 20


def memory(pid: int) -> int:
    """The resident memory of a process in bytes."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("VmRSS:")[1].split()[0]) * 1024


def run(host: str, port: int, pid: int) -> None:
    honest = Connection(host, port)
    value = b"x" * MIB
    assert honest.ask("SET", "large", value) == b"+OK\r\n"
    before = memory(pid)
    slowest, greedy = 0.0, []
    for _ in range(4):
        client = socket.create_connection((host, port))
        client.setblocking(False)
        greedy.append(client)
    # 100,000 requests for 1 MiB each, which the clients never read.
    many = request("GET", "large") * 25_000
    sent = [0] * len(greedy)
    for _ in range(50):
        for at, client in enumerate(greedy):
            try:
                sent[at] += client.send(many[sent[at] % len(request("GET", "large")) :])
            except BlockingIOError:
                pass
        begun = time.monotonic()
        assert honest.ask("SET", "other", "1") == b"+OK\r\n"
        assert honest.ask("GET", "other") == b"$1\r\n1\r\n"
        slowest = max(slowest, time.monotonic() - begun)
    grown = memory(pid) - before
    # The node reads ahead, up to three quarters of the limit `answer_bytes`.
    assert grown < 192 * MIB, f"memory grew by {grown / MIB:.0f} MiB"
    for client in greedy:
        client.close()
    for garbage in (b"*1000000000\r\n", b"*1\r\n" * 10**6, b"$" * MIB, b"*1\r\n$-7\r\n", b"POST / HTTP/1.1\r\n\r\n"):
        with socket.create_connection((host, port), timeout=30) as client:
            try:
                client.sendall(garbage)
                while client.recv(65536):
                    pass
            except ConnectionError:
                pass  # the node closes although more is on its way
    assert honest.ask("GET", "other") == b"$1\r\n1\r\n"
    # A transaction that would compare a hundred million elements is refused.
    assert honest.ask("RPUSH", "list", *map(str, range(100_000))) == b":100000\r\n"
    honest.send(["MULTI"], *[["LREM", "list", "0", "none"]] * 1000, ["EXEC"])
    replies = [honest.reply() for _ in range(1002)]
    assert b"100000000 elements of lists and the limit is" in replies[-1], replies[-1]
    print(f"100,000 unread values took {grown / MIB:.0f} MiB; others waited {slowest * 1000:.0f} ms")
