"""A network between the nodes that can cut one of them off, while clients still reach it."""

import socket
import threading
from contextlib import suppress

from harness.nodes import Nodes
from harness.resp import Connection
from harness.timeouts import converges


class Network:
    """A relay from each node to each other one. Create it before the nodes start."""

    def __init__(self, nodes: Nodes) -> None:
        self.isolated: int | None = None
        for source in range(3):
            peers = []
            for target in range(3):
                port = nodes.port(target, 1)
                if source != target:
                    listener = socket.create_server((nodes.address, 0))
                    arguments = (listener, (nodes.address, port), {source, target})
                    threading.Thread(target=self.accept, args=arguments, daemon=True).start()
                    port = listener.getsockname()[1]
                peers.append(f"{target}={nodes.address}:{port}")
            nodes.extra[source] = {"PEERS": ",".join(peers)}

    def cut_off(self, ordinal: int) -> None:
        """From now on, all bytes from and to this node are lost. No connection closes."""
        self.isolated = ordinal

    def accept(self, listener: socket.socket, target: tuple[str, int], ends: set[int]) -> None:
        while True:
            near, _ = listener.accept()
            try:
                far = socket.create_connection(target)
            except OSError:
                near.close()
                continue
            for pair in (near, far), (far, near):
                pair[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self.carry, args=(*pair, ends), daemon=True).start()

    def carry(self, source: socket.socket, target: socket.socket, ends: set[int]) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                if self.isolated not in ends:
                    target.sendall(data)
        if self.isolated not in ends:
            with suppress(OSError):
                target.shutdown(socket.SHUT_RDWR)


def assert_is_down(nodes: Nodes, ordinal: int) -> None:
    """Waits until a node sends cluster clients away, and tells others that nothing was applied."""
    cluster = Connection(nodes.address, nodes.port(ordinal, 4))

    def is_down() -> bool:
        reply = cluster.ask("GET", "key")
        assert reply.startswith(b"-CLUSTERDOWN"), reply
        return True

    converges("CLUSTERDOWN", is_down)
    listed = cluster.ask("CLUSTER", "NODES")
    assert b"myself,slave" in listed and listed.count(b"connected") == 3, listed
    for command in ("SET", "unsent", "1"), ("XADD", "unsent", "*", "a", "1"):
        reply = Connection(nodes.address, nodes.port(ordinal, 3)).ask(*command)
        assert reply.startswith(b"-MASTERDOWN"), (command, reply)
