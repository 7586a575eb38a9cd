"""One address for all nodes, as a Service of Kubernetes has it."""

import socket
import threading
import urllib.request
from itertools import count

from harness.nodes import Nodes
from harness.timeouts import eventually


class Service:
    """Each connection reaches the next of the running nodes. The first one reaches the leader.

    No connection reaches the node `without`.
    """

    def __init__(self, nodes: Nodes, without: int | None = None):
        self.nodes, self.turn, self.without = nodes, count(leader(nodes)), without
        self.listener = socket.create_server((nodes.address, 0))
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            client, _ = self.listener.accept()
            try:
                node = self.connect()
            except OSError:
                client.close()  # the node has just died
                continue
            for copy in (self.requests, self.replies):
                ends = (copy, client, node)
                threading.Thread(target=self.until_the_end, args=ends, daemon=True).start()

    def connect(self) -> socket.socket:
        running = sorted(set(self.nodes.processes) - {self.without})
        port = self.nodes.port(running[next(self.turn) % len(running)], 3)
        return socket.create_connection((self.nodes.address, port))

    def requests(self, client: socket.socket, node: socket.socket) -> None:
        while data := client.recv(65536):
            node.sendall(data)

    def replies(self, client: socket.socket, node: socket.socket) -> None:
        while data := node.recv(65536):
            client.sendall(data)

    @staticmethod
    def until_the_end(copy, client: socket.socket, node: socket.socket) -> None:
        """Copies in one direction. If that ends, closes both."""
        try:
            copy(client, node)
        except OSError:
            pass
        for end in (client, node):
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # closed already


def leader(nodes: Nodes) -> int:
    """The ordinal of the leader, by the metrics of the nodes."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def found():
        for ordinal in nodes.processes:
            url = f"http://{nodes.address}:{nodes.port(ordinal, 2)}/metrics"
            text = opener.open(url, timeout=2).read().decode()
            if 'larder_raft_role{role="leader"} 1' in text:
                return (ordinal,)
        return None

    return eventually("a leader", found)[0]
