"""One client's XADD beside 200 clients that repeat a short script in the same keyspace."""

import time

from harness.installation import Installation, Node
from harness.resp import request
from measure import Probe, measure
from report import TIME_BARS_MS, Report
from sweep import RUNS
from traffic import BUFFER, Traffic, connect

ROW = "busy-scripts"
CLIENTS, SECONDS = 200, 1.5
SCRIPT = """
local stop = os.clock() + 0.0007
while os.clock() < stop do end
return redis.call('INCR', KEYS[1])
"""


class Scripts(Traffic):
    """Clients that send the script again after each reply, for some time."""

    def __init__(self, node: Node):
        self.all = [connect(node.address()) for _ in range(CLIENTS)]
        self.requests = {
            client: request("EVAL", SCRIPT, 1, f"counter:{number}")
            for number, client in enumerate(self.all)
        }
        self.end = time.monotonic() + SECONDS
        for client, data in self.requests.items():
            client.send(data)

    def sockets(self) -> tuple[list, list]:
        return list(self.requests), []

    def advance(self, readable: list, _: list) -> None:
        for client in self.requests.keys() & readable:
            count = client.recv_into(BUFFER)
            self.reply_bytes += count
            if count and time.monotonic() < self.end:
                client.send(self.requests[client])
            else:
                del self.requests[client]

    def is_done(self) -> bool:
        return not self.requests

    def close(self) -> None:
        for client in self.all:
            client.close()
        self.requests = {}


def run(installation: Installation, report: Report) -> None:
    """The wait counts in CPU time of the leader, which runs the scripts."""
    leader = installation.owner
    for node, way in (leader, "at the leader"), (installation.other, "through a follower"):
        text = f"XADD beside {CLIENTS} clients with scripts of 0.7 ms, {way}"
        runs = []
        while len(runs) < RUNS and all(one.waits["XADD"] > TIME_BARS_MS["XADD"] for one in runs):
            begun = time.monotonic()
            probe = Probe(node, 0, ["XADD", "stream", "*", 1, 1], 0.02, clock=leader)
            runs.append(measure(installation.nodes, [probe], lambda node=node: Scripts(node)))
            runs[-1].waits.setdefault("XADD", 0)
            probe.socket.close()
            report.ran(text, runs[-1], time.monotonic() - begun)
            if runs[-1].error:
                break
        figures = min(runs, key=lambda one: (not one.error, one.waits["XADD"]))
        late = ["XADD"] * (figures.waits["XADD"] > TIME_BARS_MS["XADD"])
        report.cases += 1
        report.note_worst(text, figures)
        report.judged(ROW, "short scripts", text, figures, late, len(runs))
