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
        return self.decode(self.file.readline())

    def decode(self, line: bytes):
        """The reply that begins with this line."""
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
        return self.read_array(int(rest))

    def read_array(self, count: int) -> list:
        """Takes a shortcut for bulk strings, of which a reply may have very many."""
        found, readline, read = [], self.file.readline, self.file.read
        for _ in range(count):
            line = readline()
            if line[:1] == b"$" and line[-2:] == b"\r\n" and line != b"$-1\r\n":
                found.append(read(int(line[1:]) + 2)[:-2])
            else:
                found.append(self.decode(line))
        return found

    def close(self) -> None:
        self.file.close()
        self.socket.close()
