"""Keys that go to another database, and MONITOR."""

import subprocess

import redis

from harness.nodes import Nodes
from harness.timeouts import converges


def run(nodes: Nodes) -> None:
    subprocess.run(
        [nodes.binary, "--endpoints", nodes.endpoint(0), "keyspace", "create", "1"],
        check=True, capture_output=True, timeout=60,
    )
    here, there = (redis.Redis(nodes.address, nodes.port(0, 3), db=number) for number in (0, 1))
    here.flushdb()
    here.set("text", "hello", px=90_000)
    here.rpush("list", *range(5000))
    here.hset("hash", mapping={"a": 1, "b": 2})
    here.execute_command("HEXPIRE", "hash", 90, "FIELDS", 1, "a")
    here.xadd("stream", {"f": "1"}, id="5-1")
    here.xgroup_create("stream", "g", "0")
    for key in ("text", "list", "hash", "stream"):
        assert here.copy(key, key, destination_db=1) and not here.copy(key, key, destination_db=1)
        assert here.dump(key) == there.dump(key), f"{key} differs after COPY"
        assert not here.move(key, 1), "a key that exists there stays"
        before = here.dump(key)
        assert there.delete(key) and here.move(key, 1) and not here.exists(key)
        assert there.dump(key) == before, f"{key} differs after MOVE"
    assert 80_000 < there.pttl("text") <= 90_000 and there.llen("list") == 5000
    assert here.set("text", "new") and here.copy("text", "text", destination_db=1, replace=True)
    assert there.get("text") == b"new" and there.pttl("text") == -1
    for wrong in (
        ["MOVE", "text", "0"],
        ["MOVE", "text", "16"],
        ["COPY", "text", "text", "DB", "0"],
    ):
        try:
            here.execute_command(*wrong)
            raise AssertionError(f"{wrong} was accepted")
        except redis.ResponseError:
            pass
    there.flushdb()
    monitor(nodes)


def monitor(nodes: Nodes) -> None:
    """Shows the commands of all clients of the node, with strange bytes, but no password."""
    seen, client = redis.Redis(nodes.address, nodes.port(0, 3)), redis.Redis(nodes.address, nodes.port(0, 3))
    with seen.monitor() as monitored:
        client.set("strange", b'\xff "\r\n')
        client.execute_command("CLIENT", "SETNAME", "end")
        lines = []
        for line in monitored.listen():
            lines.append(line["command"])
            if "SETNAME end" in line["command"]:
                break
        assert any(line.startswith("SET strange") for line in lines), lines
    converges(
        "no more monitors", lambda: all(one["cmd"] != "monitor" for one in client.client_list())
    )
    print("keys went to another database and back, and MONITOR showed the commands")
