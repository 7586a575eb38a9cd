"""The protocol of Redis, as far as a test needs it: replies as the bytes that arrived."""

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
