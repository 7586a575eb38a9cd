"""Sends a sized case from clients that read their replies at once, and collects the errors."""

import re
import select
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from socket import socket

import grpc
from google.protobuf import message_factory
from grpc_shapes import inner_error
from harness.installation import Node
from harness.resp import request
from sized_cases import SizedCase
from traffic import END, END_REPLY, channel, connect, start_call

#: A request may wait 60 s for memory.
SILENCE_SECONDS = 70
#: The deadline of a call that may wait for another client, or stream without an end.
OPEN_ENDED_SECONDS = 0.3
ERROR_REPLY = re.compile(rb"\n-([A-Z]{3,} [^\r]*)")
LOST_CONNECTION = re.compile("socket closed|connection reset|broken pipe|goaway|rst_stream", re.I)


@dataclass
class Outcome:
    reply_bytes: int = 0
    errors: list[str] = field(default_factory=list)
    #: The numbers of clients that lost their connection, and that got no reply.
    closed: int = 0
    unanswered: int = 0


def send(node: Node, case: SizedCase) -> Outcome:
    return send_grpc(node, case) if case.call.method else send_redis(node, case)


def send_redis(node: Node, case: SizedCase) -> Outcome:
    numbers = range(case.form.clients)
    data = [b"".join(request(*one) for one in case.commands(n)) for n in numbers]
    return send_bytes(node.address(case.call.port), data)


def send_bytes(address: tuple[str, int], data: list[bytes]) -> Outcome:
    """Has a Redis client for each item of `data`."""
    outcome, ended = Outcome(), {one: memoryview(one + END) for one in set(data)}
    unsent = {connect(address): ended[one] for one in data}
    # For each client that waits for replies, the last bytes that it has read.
    tails = dict.fromkeys(unsent, b"\n")
    buffer = bytearray(1 << 20)
    while tails:
        readable, writable = ready(tails, unsent)
        if not readable and not writable:
            break
        for client in writable:
            try:
                unsent[client] = unsent[client][client.send(unsent[client]) :]
            except ConnectionError:
                unsent[client] = memoryview(b"")
            if not unsent[client]:
                del unsent[client]
        for client in readable:
            try:
                count = client.recv_into(buffer)
            except ConnectionError:
                count = 0
            outcome.reply_bytes += count
            # Values have no hyphen, and this search is much faster than parsing them.
            if buffer.find(b"-", 0, count) >= 0:
                if error := ERROR_REPLY.search(tails[client][-1:] + buffer[:count]):
                    outcome.errors.append(error[1][:300].decode(errors="replace"))
            tails[client] = (tails[client] + buffer[max(0, count - 32) : count])[-32:]
            if not count or tails[client].endswith(END_REPLY):
                outcome.closed += not count
                del tails[client]
                unsent.pop(client, None)
                client.close()
    for client in tails:
        outcome.unanswered += 1
        client.close()
    return outcome


def ready(readers: Collection[socket], writers: Collection[socket]) -> list[list[socket]]:
    """As `select`, which takes no high file numbers. Each writer is also a reader."""
    poll, numbered = select.poll(), {client.fileno(): client for client in readers}
    for client in readers:
        poll.register(client, select.POLLIN | select.POLLOUT * (client in writers))
    events = poll.poll(SILENCE_SECONDS * 1000)
    masks = ~select.POLLOUT, select.POLLOUT
    return [[numbered[file] for file, event in events if event & mask] for mask in masks]


def send_grpc(node: Node, case: SizedCase) -> Outcome:
    method, numbers = case.messages()[0], range(case.form.clients)
    data = [[*map(method.encode, case.messages(number)[1])] for number in numbers]
    descriptor = method.descriptor
    is_open_ended = descriptor.server_streaming and not descriptor.client_streaming
    is_open_ended = is_open_ended or bool(re.search("^Lock |'fill'|wait", case.call.text))
    seconds = OPEN_ENDED_SECONDS if is_open_ended else SILENCE_SECONDS
    response = message_factory.GetMessageClass(descriptor.output_type)

    def call(messages: list[bytes]) -> Outcome:
        outcome, header = Outcome(), (("larder-large-values", "1"),)
        with channel(node.endpoint()) as on:
            try:
                for reply in start_call(on, method.path, messages, seconds, header):
                    outcome.reply_bytes += len(reply)
                    if case.must_succeed and (error := inner_error(response.FromString(reply))):
                        outcome.errors.append(error)
            except grpc.RpcError as error:
                if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
                    outcome.unanswered += not is_open_ended
                else:
                    outcome.closed += bool(LOST_CONNECTION.search(error.details()))
                    outcome.errors.append(f"{error.code().name} {error.details()}")
        return outcome

    with ThreadPoolExecutor(len(data)) as pool:
        outcomes = list(pool.map(call, data))
    return Outcome(
        sum(one.reply_bytes for one in outcomes),
        [error for one in outcomes for error in one.errors],
        sum(one.closed for one in outcomes),
        sum(one.unanswered for one in outcomes),
    )
