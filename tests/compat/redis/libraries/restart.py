"""Restarts the node of a program that uses database 1.

A library sends SELECT when it reconnects. Some ignore an error in reply, and go on in database 0.
"""

import socket
import subprocess
import threading
from collections.abc import Callable
from contextlib import closing

from harness.nodes import Nodes
from harness.resp import Connection
from harness.service import Service, leader
from harness.timeouts import eventually

KEYS = 50_000  # that the node must load; they are in database 2
REQUESTS = 50  # of the program after the restart
OK = b"+OK\r\n"


class StickyService(Service):
    """All connections reach one follower. While it is down they wait, as in a proxy that retries.

    So a library reconnects while the node loads its data, whatever its backoff is.
    """

    def __init__(self, nodes: Nodes) -> None:
        self.other = leader(nodes)
        self.own, self.forwarded = (self.other + 1) % 3, 0
        self.has_waiting_client = threading.Event()
        super().__init__(nodes)

    def connect(self) -> socket.socket:
        def attempt() -> socket.socket:
            try:
                return socket.create_connection((self.nodes.address, self.nodes.port(self.own, 3)))
            except OSError:
                self.has_waiting_client.set()
                raise

        return eventually("the node to listen", attempt)

    def requests(self, client: socket.socket, node: socket.socket) -> None:
        while data := client.recv(65536):
            node.sendall(data)
            self.forwarded += 1

    def ask(self, database: int, *words: object) -> bytes:
        """The reply of a node that does not restart."""
        with closing(Connection(self.nodes.address, self.nodes.port(self.other, 3))) as node:
            assert node.ask("SELECT", database) == OK
            return node.ask(*words)


def start_with_data(nodes: Nodes) -> StickyService:
    nodes.extra = {ordinal: {"MEMORY_LIMIT": "512Mi"} for ordinal in range(3)}
    nodes.start_all()
    service = StickyService(nodes)
    for first in range(0, KEYS, 2000):
        words = (word for key in range(first, first + 2000) for word in (key, b"v" * 100))
        assert (reply := service.ask(2, "MSET", *words)) == OK, reply
    return service


def restart_under(
    program: subprocess.Popen,
    service: StickyService,
    limit: float,
    end: Callable[[], None] = lambda: None,
) -> None:
    """Returns when the program has ended. `end` is for one that does not look for the key."""

    def has_strays() -> bool:
        return int(service.ask(0, "DBSIZE")[1:]) > 0

    def is_over() -> bool:
        return program.poll() is not None or has_strays()

    nodes = service.nodes
    nodes.kill(service.own)
    eventually("a new connection", lambda: service.has_waiting_client.is_set() or is_over())
    nodes.start(service.own)
    nodes.wait_ready()
    enough = service.forwarded + REQUESTS
    eventually("more requests", lambda: service.forwarded >= enough or is_over(), limit)
    assert service.ask(1, "SET", "leader-killed", "yes") == OK
    if not has_strays():
        end()
    eventually("the end of the program", is_over, limit)
    strays = service.ask(0, "KEYS", "*")
    assert strays == b"*0\r\n", f"the program has written to database 0: {strays[:200]}"
