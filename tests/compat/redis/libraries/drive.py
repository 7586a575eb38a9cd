"""Runs one program against three nodes behind one address, and kills the leader meanwhile.

With `followers`, the address leads only to nodes that are not killed. Then no command may fail.
If the name ends with -partition, the leader is cut off from its peers instead, and still takes
connections of clients. If it ends with -spread, there are three shards, and the keyspace is spread
before the leader of one is killed. After both, the program's writes must go straight to the owners.
If it ends with -restart, the program uses database 1, and its own node restarts with data.
Then $REDIS_RESTARTS is set.

The program finds the address in $REDIS_URL. A client of Redis Cluster finds all nodes in
$REDIS_NODES, as host:port with commas between them. The program prints `ready` when it has written
something, and goes on until the key `leader-killed` exists. Its last line says what it did.
"""

import os
import subprocess
from pathlib import Path

from harness.nodes import Nodes
from harness.resp import Connection
from harness.service import Service, leader
from harness.shards import Shards
from harness.timeouts import TimedOut, eventually
from partition import Network, assert_is_down
from restart import restart_under, start_with_data

LIMIT = 120.0  # seconds for each step of a program


def announce(nodes: Nodes, led: int) -> bool:
    """Sets the key that ends the writes of the program. That takes a new leader."""
    node = Connection(nodes.address, nodes.port(min(set(nodes.processes) - {led}), 3))
    try:
        return node.ask("SET", "leader-killed", "yes") == b"+OK\r\n"
    finally:
        node.close()


def run(name: str, command: list[str], nodes: Nodes, output: Path, followers: bool) -> str:
    """The last line of the program's output."""
    network = Network(nodes) if name.endswith("-partition") else None
    if restarts := name.endswith("-restart"):
        service = start_with_data(nodes)
    else:
        nodes.start_all()
    if restarts:
        where = {"REDIS_URL": f"redis://{nodes.address}:{service.port}/1", "REDIS_RESTARTS": "1"}
    elif "-cluster" in name:
        ports = [nodes.port(ordinal, 4) for ordinal in nodes.processes]
        where = {"REDIS_NODES": ",".join(f"{nodes.address}:{port}" for port in ports)}
    else:
        service = Service(nodes, leader(nodes) if followers else None)
        where = {"REDIS_URL": f"redis://{nodes.address}:{service.port}"}
    with open(output, "wb") as file:
        program = subprocess.Popen(
            command, env=os.environ | where, stdout=file, stderr=subprocess.STDOUT
        )
    try:
        eventually(
            "`ready` from the program, or its end",
            lambda: "ready\n" in output.read_text() or program.poll() is not None,
            LIMIT,
        )
        assert program.poll() is None, f"the program ended with {program.returncode} too early"
        led = leader(nodes)
        if followers and led != service.without:
            raise TimedOut("another node leads; start again")
        if isinstance(nodes, Shards):
            nodes.larder("keyspace", "spread", "default")
            nodes.wait_for_straight_writes()
            nodes.fail_over()
            nodes.wait_for_straight_writes()
        elif network:
            network.cut_off(led)
            assert_is_down(nodes, led)
        elif restarts:
            restart_under(program, service, LIMIT)
        else:
            nodes.kill(led)
        eventually("a new leader", lambda: announce(nodes, led))
        code = program.wait(LIMIT)
        assert code == 0, f"the program ended with {code}"
    finally:
        program.kill()
        program.wait()
    return output.read_text().splitlines()[-1]
