"""A numbered database has the limits of database 0, whichever of them fills the memory."""

import subprocess

from harness.nodes import Nodes
from harness.resp import Connection


def run(nodes: Nodes) -> None:
    a_stream_drains_beside_a_full_database(nodes)
    a_key_moves_out_of_a_full_database(nodes)
    a_list_gets_the_same_memory_in_each_database(nodes)
    print("databases 0 and 1 had the same limits")


def emptied(nodes: Nodes, policy: str) -> tuple[Connection, Connection]:
    """Clients of the databases 0 and 1, which share 256 KiB."""
    zero, one = (Connection(nodes.address, nodes.port(0, 3)) for _ in range(2))
    assert zero.ask("FLUSHALL") == one.ask("SELECT", 1) == b"+OK\r\n"
    for command in ("limits set --max-memory 256KiB", f"keyspace set default --policy {policy}"):
        subprocess.run(
            [nodes.binary, "--endpoints", nodes.endpoint(0), *command.split()],
            check=True, stdout=subprocess.DEVNULL, timeout=60,
        )
    return zero, one


def fill(client: Connection) -> None:
    for size in (20_000, 2000, 200, 1):
        replies = (client.ask("SET", f"{size}:{n}", "v" * size) for n in range(100))
        assert any(reply.startswith(b"-OOM") for reply in replies)


def a_stream_drains_beside_a_full_database(nodes: Nodes) -> None:
    zero, one = emptied(nodes, "noeviction")
    ids = [f"{n}-1" for n in range(1, 11)]
    for entry in ids:
        one.ask("XADD", "jobs", entry, "f", "v")
    one.ask("XGROUP", "CREATE", "jobs", "g", 0)
    fill(zero)
    reply = one.ask("XREADGROUP", "GROUP", "g", "worker", "STREAMS", "jobs", ">")
    assert reply.startswith(b"*1"), reply
    for command in (["SET", "a"], ["RPUSH", "b"], ["XADD", "jobs", "*", "f"]):
        assert one.ask(*command, "v" * 10_000).startswith(b"-OOM"), command
    assert one.ask("XACK", "jobs", "g", *ids) == one.ask("XDEL", "jobs", *ids) == b":10\r\n"


def a_key_moves_out_of_a_full_database(nodes: Nodes) -> None:
    zero, _ = emptied(nodes, "noeviction")
    zero.ask("RPUSH", "list", *range(1000))
    fill(zero)
    for key in ("list", "20000:0"):
        assert zero.ask("COPY", key, key, "DB", 2).startswith(b"-OOM")
        assert (reply := zero.ask("MOVE", key, 2)) == b":1\r\n", reply


def a_list_gets_the_same_memory_in_each_database(nodes: Nodes) -> None:
    clients = emptied(nodes, "volatile")
    clients[0].ask("SET", "lasting", "v" * 150_000)
    lengths = []
    for client in clients:
        for _ in range(15):
            client.ask("RPUSH", "list", "v" * 10_000)
        lengths.append(client.ask("LLEN", "list"))
        client.ask("DEL", "list")
    assert lengths[0] == lengths[1], lengths
