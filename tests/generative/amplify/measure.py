"""Measures what some traffic does to the nodes: peak memory, and the waits of other clients.

A wait counts in CPU time of the probed node, so a busy machine does not lengthen it. The node's
clock is read before each check that finds no reply yet. A delay of this process therefore cannot
lengthen a wait either.
"""

import select
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from harness.installation import PROBE_DATABASE, Installation, Node
from harness.resp import Client, request
from harness.timeouts import eventually
from traffic import BUFFER, Traffic, connect

#: The probes have their own address, because quotas count by client address.
PROBE_SOURCE = "127.0.0.2"
MEMBERS = 5000
#: The nodes are killed at this peak, or after this time without a reply or an end of the work.
KILL_MB, KILL_SECONDS = 1500, 10
#: The clients disconnect after this CPU time, unless memory still grows.
OBSERVE_MS = 1000
#: Every so many seconds, the test checks whether the nodes still work and grow.
WINDOW = 0.05


class Probe:
    """Another client, which repeats one command with pauses."""

    def __init__(
        self,
        node: Node,
        database: int,
        command: list,
        pause: float,
        reply_bytes: int = 1,
        clock: Node | None = None,
    ):
        self.node, self.name, self.pause = node, command[0], pause
        #: The node in whose CPU time a wait counts.
        self.clock = clock or node
        self.request, self.reply_bytes = request(*command), reply_bytes
        self.socket = connect(node.address(), PROBE_SOURCE)
        self.socket.settimeout(KILL_SECONDS)
        self.socket.sendall(request("SELECT", database))
        assert self.socket.recv(100) == b"+OK\r\n"
        self.socket.setblocking(False)
        self.due = 0.0
        #: While a reply is pending: the node's CPU time and the wall clock at the request.
        self.sent: tuple[float, float] | None = None
        self.received = 0

    def advance(self, now: float, figures: "Figures", may_send: bool) -> None:
        if self.sent is None:
            if may_send and now >= self.due:
                self.socket.send(self.request)
                self.sent, self.received = (self.clock.cpu_ms(), now), 0
            return
        waited = self.clock.cpu_ms() - self.sent[0]
        try:
            count = self.socket.recv_into(BUFFER)
        except BlockingIOError:
            if not self.received:
                figures.waits[self.name] = max(figures.waits.get(self.name, 0), waited)
            if now > self.sent[1] + KILL_SECONDS:
                raise Broken(f"{self.name} gets no reply for {KILL_SECONDS} s") from None
            return
        if not count:
            raise Broken(f"the node closes the connection of {self.name}")
        if not self.received and BUFFER.startswith(b"-"):
            figures.error = f"{self.name} fails: {BUFFER[1 : min(count - 2, 90)].decode()}"
            count = self.reply_bytes
        self.received += count
        if self.received >= self.reply_bytes:
            self.sent, self.due = None, now + self.pause


class Broken(Exception):
    """The nodes must be restarted."""


@dataclass
class Figures:
    """The result of one run of a case."""

    peak_mb: float = 0
    peak_node: str = ""
    #: The most that a node's memory has grown during the run.
    growth_mb: float = 0
    #: The longest wait of each probe's command, in milliseconds.
    waits: dict[str, float] = field(default_factory=dict)
    #: The CPU time of the busiest node.
    cost_ms: float = 0
    reply_bytes: float = 0
    reply: str = ""
    #: What went wrong for a probe or a node.
    error: str | None = None


def create_probes(installation: Installation) -> list[Probe]:
    """Creates the keys that probes read, and two probes for each node."""
    members = [b"%05d" % number for number in range(MEMBERS)]
    probes = []
    for node in installation.nodes:

        def create_keys(node: Node = node) -> bool:
            client = Client(node.address())
            client.call("SELECT", PROBE_DATABASE + node.shard)
            client.call("SET", "small", "1")
            client.call("SADD", "members", *members)
            client.close()
            return True

        eventually(f"{node.name} to take writes", create_keys)
        database = PROBE_DATABASE + node.shard
        probes.append(Probe(node, database, ["GET", "small"], 0.004))
        probes.append(Probe(node, database, ["SMEMBERS", "members"], 0.025, len(request(*members))))
    return probes


def measure(nodes: list[Node], probes: list[Probe], start: Callable[[], Traffic]) -> Figures:
    """Runs traffic until it is done and the nodes have stopped working on it."""
    figures = Figures()
    for node in nodes:
        node.reset_peak()
    before = [(node.peak_mb(), node.cpu_ms()) for node in nodes]

    def update() -> None:
        for node, (mb, ms) in zip(nodes, before, strict=True):
            peak = node.peak_mb()
            if not peak:
                raise Broken(f"{node.name} has ended")
            if peak > figures.peak_mb:
                figures.peak_mb, figures.peak_node = peak, node.name
            figures.growth_mb = max(figures.growth_mb, peak - mb)
            figures.cost_ms = max(figures.cost_ms, node.cpu_ms() - ms)

    traffic = start()
    try:
        observe(nodes, probes, traffic, figures, update)
        update()
    except (Broken, OSError) as error:
        if figures.peak_mb < KILL_MB:
            figures.error = str(error)
    finally:
        traffic.close()
    figures.reply_bytes = traffic.reply_bytes
    figures.reply = ascii(traffic.head.decode(errors="replace"))
    return figures


def observe(
    nodes: list[Node], probes: list[Probe], traffic: Traffic, figures: Figures, update: Callable
) -> None:
    """The event loop. Traffic that does not end by itself is disconnected."""
    begun = window = time.monotonic()
    for probe in probes:
        probe.due = begun + probe.pause / 4
    is_connected, is_over = True, False
    growths, cost, received, idle_checks = [0.0] * 4, 0.0, 0, 0
    while True:
        readers, writers = traffic.sockets()
        pending = [probe.socket for probe in probes if probe.sent]
        if is_over and not pending:
            return
        readable, writable, _ = select.select(readers + pending, writers, [], 0.002)
        traffic.advance(readable, writable)
        now = time.monotonic()
        is_over = is_over or (is_connected and traffic.is_done())
        for probe in probes:
            probe.advance(now, figures, may_send=not is_over)
        if now < window + WINDOW:
            continue
        update()
        if figures.peak_mb > KILL_MB:
            raise Broken
        if now > begun + KILL_SECONDS and not is_connected and figures.cost_ms > 4000:
            raise Broken(f"the work goes on after {KILL_SECONDS} s, without its clients")
        # The probes alone take up to a fifth of a CPU.
        is_idle = figures.cost_ms - cost < WINDOW * 250 and not any(n.is_running() for n in nodes)
        idle_checks = idle_checks + 1 if is_idle and traffic.reply_bytes == received else 0
        window, cost, received = now, figures.cost_ms, traffic.reply_bytes
        growths.append(figures.growth_mb)
        is_growing = growths[-1] > growths[-5] + 10
        is_enough = (cost > OBSERVE_MS and not is_growing) or now > begun + KILL_SECONDS / 2
        if is_connected and (idle_checks >= 2 or is_enough):
            traffic.close()
            is_connected = False
        is_over = is_over or (not is_connected and idle_checks >= 2)
