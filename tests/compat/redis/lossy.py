"""Increments through an address that loses requests and replies, while the leader is killed.

Each key is incremented once. If Larder repeated a write by itself, a key would become 2.
"""

import socket
import threading
from collections import Counter

import redis

from harness.nodes import Nodes
from harness.service import Service, leader

WRITERS = 8
WRITES = 300  # of each writer


class Lossy(Service):
    """Of 30 increments, one is lost, one is cut off when it is sent, and one loses its reply."""

    def __init__(self, nodes: Nodes):
        self.seen, self.guard = Counter(), threading.Lock()
        super().__init__(nodes)

    def count(self, what: str) -> int:
        with self.guard:
            self.seen[what] += 1
            return self.seen[what]

    def requests(self, client: socket.socket, node: socket.socket) -> None:
        while data := client.recv(65536):
            turn = self.count("asked") % 30 if b"INCR" in data else None
            if turn == 10:
                return
            if turn is not None:
                self.count("sent")
            node.sendall(data)
            if turn == 20:
                return

    def replies(self, client: socket.socket, node: socket.socket) -> None:
        while data := node.recv(65536):
            # Only increments have a number as their reply.
            if data.startswith(b":") and self.count("replied") % 30 == 0:
                return
            client.sendall(data)


def run(nodes: Nodes) -> None:
    service = Lossy(nodes)
    keys = [f"once:{number}" for number in range(WRITERS * WRITES)]
    acknowledged, half = set(), threading.Event()

    def write(own: list[str]) -> None:
        # Without repeats by the library.
        client = redis.Redis(host=nodes.address, port=service.port, retry=None, socket_timeout=5)
        for key in own:
            try:
                client.incr(key)
                acknowledged.add(key)
            except redis.RedisError:
                pass
            if len(acknowledged) > len(keys) / 2:
                half.set()

    writers = [threading.Thread(target=write, args=(keys[at::WRITERS],)) for at in range(WRITERS)]
    for writer in writers:
        writer.start()
    assert half.wait(60), "the writers do not get on"
    killed = leader(nodes)
    nodes.kill(killed)
    for writer in writers:
        writer.join(120)
        assert not writer.is_alive(), "a writer hangs"
    nodes.start(killed)
    nodes.wait_ready()

    node, found = redis.Redis(host=nodes.address, port=nodes.port(killed, 3)), {}
    for at in range(0, len(keys), 500):
        some = keys[at : at + 500]
        found.update(zip(some, node.mget(some)))
    assert set(found.values()) == {None, b"1"}, f"values: {Counter(found.values())}"
    counted = {key for key, value in found.items() if value}
    assert acknowledged < counted, f"lost: {acknowledged - counted}"
    seen = service.seen
    assert seen["replied"] <= len(counted) <= seen["sent"] < seen["asked"] <= len(keys), seen
    print(f"{seen['sent']} increments sent, {len(counted)} counted, {len(acknowledged)} acknowledged")
