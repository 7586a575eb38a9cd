"""A Redis client that decodes replies, for fixtures and discovery."""

import socket

from wire import request


class ReplyError(Exception):
    """An error reply."""


class Client:
    """A RESP2 connection."""

    def __init__(self, address: tuple[str, int]):
        self.socket = socket.create_connection(address, timeout=30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.socket.makefile("rb")

    def pipeline(self, commands: list) -> list:
        """Returns the replies to a pipeline. An error reply is a `ReplyError` in the list."""
        self.socket.sendall(b"".join(request(*command) for command in commands))
        return [self.read() for _ in commands]

    def call(self, *arguments):
        """Returns the reply to a command, and raises an error reply."""
        (reply,) = self.pipeline([arguments])
        if isinstance(reply, ReplyError):
            raise ReplyError(f"{arguments[0]}: {reply}")
        return reply

    def read(self):
        line = self.file.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the node closed the connection")
        kind, rest = line[:1], line[1:-2]
        if kind == b"-":
            return ReplyError(rest.decode(errors="replace"))
        if kind == b"+":
            return rest
        if kind == b":":
            return int(rest)
        if rest == b"-1":
            return None
        if kind == b"$":
            return self.file.read(int(rest) + 2)[:-2]
        return [self.read() for _ in range(int(rest))]

    def close(self) -> None:
        self.file.close()
        self.socket.close()
