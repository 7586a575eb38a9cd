"""A TCP relay that can lose or throttle traffic, like a failing network."""

import itertools
import socket
import threading
import time
from contextlib import suppress


class Relay:
    """Forwards each connection to the next of its targets, like a load balancer.

    `on_request` sees the bytes of each client before the target does.
    """

    def __init__(self, host: str, ports: list[int], on_request=lambda data: None):
        self.host, self.on_request = host, on_request
        self.forward_to(ports)
        self.listener = socket.create_server((host, 0))
        self.endpoint = f"{host}:{self.listener.getsockname()[1]}"
        self.drops_requests = self.drops_replies = False
        self.bytes_per_second = 0  # in each direction of each connection; 0 is no limit
        self.sockets: set[socket.socket] = set()
        threading.Thread(target=self.accept, daemon=True).start()

    def forward_to(self, ports: list[int]) -> None:
        """Sets the targets of new connections."""
        self.targets = itertools.cycle([(self.host, port) for port in ports])

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                arguments = (self.listener.accept()[0], next(self.targets))
                threading.Thread(target=self.serve, args=arguments, daemon=True).start()

    def serve(self, client: socket.socket, target: tuple[str, int]) -> None:
        with suppress(OSError), client, socket.create_connection(target) as node:
            self.sockets.add(client)
            replies = threading.Thread(target=self.copy, args=(node, client, False), daemon=True)
            replies.start()
            self.copy(client, node, True)
            replies.join()
        self.sockets.discard(client)

    def copy(self, source: socket.socket, sink: socket.socket, is_request: bool) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            due = 0.0
            while data := source.recv(1 << 14 if self.bytes_per_second else 1 << 18):
                if rate := self.bytes_per_second:
                    # A thread that the host has delayed catches up.
                    due = max(due, time.monotonic() - 0.5) + len(data) / rate
                    time.sleep(max(due - time.monotonic(), 0))
                if is_request:
                    self.on_request(data)
                if not (self.drops_requests if is_request else self.drops_replies):
                    sink.sendall(data)
        shut_down(source)
        shut_down(sink)

    def cut(self) -> None:
        self.drops_requests = self.drops_replies = True

    def heal(self) -> None:
        """Ends the connections that have lost bytes, and forwards new ones."""
        if self.drops_requests or self.drops_replies:
            self.disconnect()
        self.drops_requests = self.drops_replies = False

    def disconnect(self) -> None:
        for connection in list(self.sockets):
            shut_down(connection)

    def close(self) -> None:
        shut_down(self.listener)
        self.listener.close()


def shut_down(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
