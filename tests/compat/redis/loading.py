"""What clients see of a node that restarts, has no quorum, or installs a snapshot."""

import os
import re
import signal
import subprocess
import time

from harness.nodes import Nodes
from harness.resp import Connection
from harness.service import leader
from harness.timeouts import eventually

OK = b"+OK\r\n"
KEYS = 50_000


def connect(nodes: Nodes, ordinal: int) -> Connection:
    return eventually("the port", lambda: Connection(nodes.address, nodes.port(ordinal, 3)))


def status(nodes: Nodes, ordinal: int, field: str) -> int:
    command = [nodes.binary, "--endpoints", nodes.endpoint(ordinal), "status", "--output", "json"]
    command += ["--timeout", "500ms"]  # for the stopped follower
    text = subprocess.run(command, capture_output=True, text=True, timeout=60).stdout
    return int(re.findall(rf'"{field}": ?(\d+)', text)[0])


def run(nodes: Nodes) -> None:
    nodes.extra = {ordinal: {"SNAPSHOT_LOG_BYTES": "1Mi"} for ordinal in range(3)}
    setup_is_complete_or_closes(nodes)
    info_reports_a_snapshot(nodes)
    print("no connection was half set up, and no loading node looked empty")


def setup_is_complete_or_closes(nodes: Nodes) -> None:
    nodes.start(0)
    client = connect(nodes, 0)
    assert client.ask("HELLO", 2).startswith(b"*")
    for command in ("SELECT 16", "SELECT 1", "CLIENT SETNAME jobs", "READONLY", "READWRITE"):
        assert (reply := client.ask(*command.split())) == OK, (command, reply)
    for command in ("CLIENT TRACKING ON", "PSUBSCRIBE __keyevent@1__:*"):
        other = connect(nodes, 0)
        other.send(command.split(), ["PING"])
        assert other.reply().startswith(b"-"), command
        assert other.file.readline() == b"", f"the connection is usable after {command}"
    nodes.start(1)
    nodes.start(2)
    nodes.wait_ready()
    eventually("a write", lambda: client.ask("SET", "job", 1) == OK)

    nodes.kill(0)
    nodes.start(0)
    client = connect(nodes, 0)
    assert client.ask("SELECT", 1) == OK
    eventually("the key", lambda: client.ask("EXISTS", "job") == b":1\r\n")
    assert client.ask("SELECT", 0) == OK and client.ask("EXISTS", "job") == b":0\r\n"
    nodes.wait_ready()


def info_reports_a_snapshot(nodes: Nodes) -> None:
    leading = leader(nodes)
    behind = (leading + 1) % 3
    writer, reader = connect(nodes, leading), connect(nodes, behind)

    def write(*command: object) -> None:
        eventually("a write", lambda: writer.ask(*command) == OK)

    write("SET", 0, "v")
    eventually("the key", lambda: b"db0:" in reader.ask("INFO"))
    nodes.processes[behind].send_signal(signal.SIGSTOP)
    for first in range(0, KEYS, 5000):
        write("MSET", *(word for key in range(first, first + 5000) for word in (key, "v")))
    # More than the sockets to the follower can hold.
    for _ in range(24):
        write("SET", "large", os.urandom(1_000_000))
    unseen = eventually("the status", lambda: status(nodes, leading, "last_log_index"))

    def is_purged() -> bool:
        write("SET", "large", "v" * 1_000_000)
        return status(nodes, leading, "first_log_index") > unseen

    eventually("the leader to purge its log", is_purged, 60)
    write("SET", "last", "v")
    nodes.processes[behind].send_signal(signal.SIGCONT)

    # Without a pause, because the keys are away only for milliseconds.
    end = time.monotonic() + 60
    while b"db0:keys=%d," % (KEYS + 2) not in (info := reader.ask("INFO")):
        assert re.search(rb"db0:|loading:1", info), "a node without its keys is not loading"
        assert time.monotonic() < end, "the follower does not catch up"
    nodes.wait_ready()
