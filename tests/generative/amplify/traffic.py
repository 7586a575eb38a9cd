"""The clients that send a case's request, and count or ignore the replies."""

import socket
import struct
import threading

import grpc
from harness.resp import request

#: RESET leaves any mode of a connection, so the echo marks the end of all replies.
END = request("RESET") + request("ECHO", "end of the case")
END_REPLY = b"end of the case\r\n"
BUFFER = bytearray(1 << 20)


class Traffic:
    """Clients that `measure` drives from its event loop."""

    #: The first bytes of the replies, or the status of a call.
    head = b""
    reply_bytes = 0

    def sockets(self) -> tuple[list, list]:
        """The sockets that wait for reading, and for writing."""
        return [], []

    def advance(self, readable: list, writable: list) -> None:
        """Reads and writes without blocking."""

    def is_done(self) -> bool:
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError


def connect(address: tuple[str, int], source: str | None = None) -> socket.socket:
    client = socket.create_connection(address, 10, source and (source, 0))
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # A reset leaves no socket in TIME_WAIT. Thousands of cases would use up the ports.
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.setblocking(False)
    return client


class RedisTraffic(Traffic):
    """Redis clients that each send the same bytes once."""

    def __init__(self, address: tuple[str, int], data: bytes, clients: int, reads: bool):
        self.all = [connect(address) for _ in range(clients)]
        self.unsent = dict.fromkeys(self.all, memoryview(data + END))
        #: For each client that waits for replies, the last bytes that it has read.
        self.tails = dict.fromkeys(self.all, b"")
        self.reads = reads

    def sockets(self) -> tuple[list, list]:
        return list(self.tails) if self.reads else [], list(self.unsent)

    def advance(self, readable: list, writable: list) -> None:
        for client in writable:
            try:
                self.unsent[client] = self.unsent[client][client.send(self.unsent[client]) :]
            except ConnectionError:
                self.unsent[client] = b""
            if not self.unsent[client]:
                del self.unsent[client]
        for client in self.tails.keys() & readable:
            try:
                count = client.recv_into(BUFFER)
            except ConnectionError:
                count = 0
            self.head = self.head or bytes(BUFFER[: min(count, 80)]).partition(b"\r")[0]
            self.reply_bytes += count / len(self.all)
            self.tails[client] = (self.tails[client] + BUFFER[max(0, count - 32) : count])[-32:]
            if not count or self.tails[client].endswith(END_REPLY):
                del self.tails[client]

    def is_done(self) -> bool:
        return not self.tails

    def close(self) -> None:
        for client in self.all:
            client.close()
        self.tails, self.unsent = {}, {}


def channel(endpoint: str) -> grpc.Channel:
    """A channel with its own connection, whose flow-control window stays small."""
    options = {
        "grpc.enable_http_proxy": 0,
        "grpc.enable_retries": 0,
        "grpc.use_local_subchannel_pool": 1,
        "grpc.http2.bdp_probe": 0,
        "grpc.max_receive_message_length": -1,
    }
    return grpc.insecure_channel(endpoint, list(options.items()))


def start_call(
    on: grpc.Channel, path: str, messages: list[bytes], seconds: float, header: tuple = ()
):
    """Starts a call of any method. On the wire, a unary call is a stream of one message."""
    if len(messages) == 1:
        return on.unary_stream(path)(messages[0], timeout=seconds, metadata=header)
    return on.stream_stream(path)(iter(messages), timeout=seconds, metadata=header)


class GrpcTraffic(Traffic):
    """gRPC clients that each make the same call."""

    #: The deadline of a Redis command.
    SECONDS = 2.8

    def __init__(self, endpoint: str, path: str, messages: list[bytes], clients: int, reads: bool):
        self.channels = [channel(endpoint) for _ in range(clients)]
        self.calls = [start_call(one, path, messages, self.SECONDS) for one in self.channels]
        self.readers = [threading.Thread(target=self.read, args=[c]) for c in self.calls if reads]
        for reader in self.readers:
            reader.start()

    def read(self, call) -> None:
        try:
            for message in call:
                self.reply_bytes += len(message) / len(self.calls)
            self.head = b"OK"
        except grpc.RpcError as error:
            self.head = f"{error.code().name} {error.details()}"[:80].encode()

    def is_done(self) -> bool:
        return bool(self.readers) and not any(reader.is_alive() for reader in self.readers)

    def close(self) -> None:
        for call in self.calls:
            call.cancel()
        for reader in self.readers:
            reader.join()
        for one in self.channels:
            one.close()
