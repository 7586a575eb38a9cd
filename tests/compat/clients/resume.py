"""Tests that a directory's ticket sale resumes its watch after a proxy ends the stream.

The commands in the directory's README.md must have run once. The last of them starts the sale. The
test holds the seller's lock until a proxy has ended the watch, so the sale lasts long enough. The
program itself checks that the watch sees each ticket once.
"""

import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import grpc

from compat.proxies.proxies import WATCH_TIMEOUT, running, watch_calls
from harness.nodes import Nodes
from harness.timeouts import eventually

RESULT = "sold 5000 tickets; the watch saw each of them once"
LIMIT = 120.0  # seconds for each step of a program
# The examples pause for 0.2 s.
LEAST_PAUSE = 0.15
# What other proxies and load balancers end a stream with.
ENDINGS = ["OK", "CANCELLED", "UNKNOWN", "DEADLINE_EXCEEDED", "INTERNAL", "UNAVAILABLE"]
# Appended to a WatchRequest, this sets `after.cluster` to 1. A node replies COMPACTED.
OTHER_CLUSTER = b"\x12\x02\x18\x01"


class Relay:
    """Forwards watches to a node, and ends each after one response with the next of the endings."""

    def __init__(self, node: grpc.Channel, endings: list[str], suffix: bytes) -> None:
        self.forward = node.unary_stream("/larder.v1.Cache/Watch")
        self.endings, self.suffix = endings, suffix
        self.calls: list[float] = []

    def watch(self, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        number = len(self.calls)
        self.calls.append(time.monotonic())
        responses = self.forward(request + self.suffix)
        context.add_callback(responses.cancel)
        try:
            for response in responses:
                yield response
                if number < len(self.endings):
                    context.set_code(grpc.StatusCode[self.endings[number]])
                    return
        except grpc.RpcError as error:
            context.abort(error.code(), error.details())


@contextmanager
def relayed(nodes: Nodes, endings: list[str], suffix: bytes = b"") -> Iterator[tuple[str, Relay]]:
    """Yields the endpoint of an nginx that sends watches through a relay, and the relay."""
    with grpc.insecure_channel(nodes.endpoint(0)) as node:
        relay = Relay(node, endings, suffix)
        methods = {"Watch": grpc.unary_stream_rpc_method_handler(relay.watch)}
        service = grpc.method_handlers_generic_handler("larder.v1.Cache", methods)
        server = grpc.server(ThreadPoolExecutor(4), [service])
        target = f"{nodes.address}:{server.add_insecure_port(f'{nodes.address}:0')}"
        server.start()
        route = {"location / {": rf"location ~ /Watch$ {{ grpc_pass {target}; }} \g<0>"}
        try:
            with running("nginx", nodes, route) as endpoint:
                yield endpoint, relay
        finally:
            server.stop(0).wait()


def sale(
    directory: Path, nodes: Nodes, endpoint: str, may_sell: Callable[[], bool]
) -> tuple[int, str]:
    """Runs the program, which waits for its lock until `may_sell`. Returns exit code and output."""
    commands = (directory / "README.md").read_text().split("```sh\n")[1].split("```")[0]
    # Maven would compile the program again.
    start = commands.splitlines()[-1].replace(" compile ", " ")
    output = nodes.home / "output"
    hold = [nodes.binary, "--endpoints", nodes.endpoint(0), "lock", "concert/seller", "--", "cat"]
    with (
        subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={}) as holder,
        open(output, "wb") as file,
    ):
        holder.stdin.write(b"held\n")
        holder.stdin.flush()
        assert holder.stdout.readline() == b"held\n", "the test did not get the lock"
        program = subprocess.Popen(
            ["bash", "-ec", start],
            cwd=directory,
            env=os.environ | {"LARDER_ENDPOINTS": endpoint},
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
        try:
            eventually("the watch", lambda: program.poll() is not None or may_sell(), LIMIT)
            holder.stdin.close()
            return program.wait(LIMIT), output.read_text()
        finally:
            if program.poll() is None:
                os.killpg(program.pid, signal.SIGKILL)
                program.wait()


def after_timeout(directory: Path, nodes: Nodes, proxy: str) -> None:
    before, begun = watch_calls(nodes), []

    def is_interrupted() -> bool:
        calls = watch_calls(nodes) - before
        if calls and not begun:
            begun.append(time.monotonic())
        # nginx 1.22 holds its RST_STREAM back until the connection's next frame: the lock's reply.
        return calls > 1 or (calls == 1 and time.monotonic() - begun[0] > 1.5)

    with running(proxy, nodes, WATCH_TIMEOUT[proxy]) as endpoint:
        code, said = sale(directory, nodes, endpoint, is_interrupted)
    assert code == 0 and RESULT in said, f"after a timeout of {proxy}:\n{said}"
    assert watch_calls(nodes) > before + 1, f"{proxy} did not interrupt the watch"


def after_each_ending(directory: Path, nodes: Nodes) -> None:
    with relayed(nodes, ENDINGS) as (endpoint, relay):
        code, said = sale(directory, nodes, endpoint, lambda: len(relay.calls) > len(ENDINGS))
    assert code == 0 and RESULT in said, f"after {ENDINGS[: len(relay.calls)]}:\n{said}"
    pauses = [later - earlier for earlier, later in pairwise(relay.calls)]
    assert min(pauses) >= LEAST_PAUSE, f"the watch resumes without a pause: {pauses}"


def not_after_final_error(directory: Path, nodes: Nodes) -> None:
    with relayed(nodes, [], OTHER_CLUSTER) as (endpoint, relay):
        code, said = sale(directory, nodes, endpoint, lambda: bool(relay.calls))
    assert code != 0 and re.search("OUT_OF_RANGE|OutOfRange", said), f"after COMPACTED:\n{said}"
    assert len(relay.calls) == 1, f"{len(relay.calls)} calls, although the first got COMPACTED"


def run(directory: Path, nodes: Nodes) -> None:
    proxies = [name for name in WATCH_TIMEOUT if shutil.which(name)]
    nodes.start_all()
    for proxy in proxies:
        after_timeout(directory, nodes, proxy)
    after_each_ending(directory, nodes)
    # Last, because the program may end while it has the lock.
    not_after_final_error(directory, nodes)
    print(
        f"{directory.name}: the watch resumes after timeouts of {', '.join(proxies)} and after "
        f"{len(ENDINGS)} status codes, but not after COMPACTED"
    )
