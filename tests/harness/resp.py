"""RESP, as far as a test needs it.

A `Connection` returns each reply as the bytes that arrived. A `Client` decodes replies.
"""

import socket


def request(*arguments) -> bytes:
    """A command as an array of bulk strings."""
    parts = [a if isinstance(a, bytes) else str(a).encode() for a in arguments]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(p), p) for p in parts)


class Connection:
    """A connection that returns each reply as it arrived."""

    def __init__(self, host: str, port: int, version: int = 2):
        self.socket = socket.create_connection((host, port), timeout=30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.socket.makefile("rb")
        if version == 3:
            self.ask("HELLO", 3)

    def send(self, *commands) -> None:
        """Sends commands in one packet."""
        self.socket.sendall(b"".join(request(*command) for command in commands))

    def ask(self, *arguments) -> bytes:
        self.send(arguments)
        return self.reply()

    def reply(self) -> bytes:
        """The next reply, with all that is in it."""
        line = self.file.readline()
        assert line.endswith(b"\r\n"), f"the connection ended after {line!r}"
        kind, rest = line[:1], line[1:-2]
        if kind in b"$=" and rest != b"-1":
            return line + self.file.read(int(rest) + 2)
        if kind in b"*~%>" and rest != b"-1":
            count = int(rest) * (2 if kind == b"%" else 1)
            return line + b"".join(self.reply() for _ in range(count))
        assert kind in b"+-:$*_#,(", f"unknown reply {line!r}"
        return line

    def close(self) -> None:
        self.file.close()
        self.socket.close()


class ReplyError(Exception):
    """An error reply."""


class Client(Connection):
    """A RESP2 connection that decodes replies."""

    def __init__(self, address: tuple[str, int]):
        super().__init__(*address)

    def pipeline(self, commands: list) -> list:
        """Returns the replies to a pipeline. An error reply is a `ReplyError` in the list."""
        self.send(*commands)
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
