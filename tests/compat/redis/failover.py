"""A client library against three nodes behind one address, while the leader is killed."""

import threading

import redis

from harness.nodes import Nodes
from harness.service import Service, leader

WRITERS = 8
WRITES = 150  # of each writer


def run(nodes: Nodes) -> None:
    service = Service(nodes)
    client = redis.Redis(host=nodes.address, port=service.port)
    assert client.ping() and client.set("greeting", "hello") and client.get("greeting") == b"hello"
    acknowledged, a_third = {}, threading.Event()

    def write(writer: int) -> None:
        for number in range(WRITES):
            key = f"key:{writer}:{number}"
            for _ in range(200):
                try:
                    client.set(key, key)
                    break
                except redis.RedisError:
                    continue
            acknowledged[key] = key.encode()
            if len(acknowledged) > WRITERS * WRITES / 3:
                a_third.set()

    writers = [threading.Thread(target=write, args=(number,)) for number in range(WRITERS)]
    for writer in writers:
        writer.start()
    assert a_third.wait(60), "the writers do not get on"
    nodes.kill(leader(nodes))
    for writer in writers:
        writer.join(120)
        assert not writer.is_alive(), "a writer hangs"
    for ordinal in nodes.processes:
        node = redis.Redis(host=nodes.address, port=nodes.port(ordinal, 3))
        keys = list(acknowledged)
        found = [value for at in range(0, len(keys), 500) for value in node.mget(keys[at : at + 500])]
        assert found == list(acknowledged.values()), f"node {ordinal} lost an acknowledged write"
        assert set(node.scan_iter(match="key:*", count=100)) == {key.encode() for key in keys}
    print(f"{len(acknowledged)} writes survived the leader")
    used_as_usual(client)


def used_as_usual(client: redis.Redis) -> None:
    """What libraries on top do: pipelines, transactions, locks, and a scan over two nodes."""
    with client.pipeline() as pipe:
        pipe.incr("hits").expire("hits", 60, nx=True).get("hits")
        assert pipe.execute() == [1, True, b"1"]

    def double(pipe) -> None:
        value = int(pipe.get("hits"))
        pipe.multi()
        pipe.set("hits", 2 * value)

    client.transaction(double, "hits")
    assert client.get("hits") == b"2"
    assert client.set("lock", "me", nx=True, px=30_000) and not client.set("lock", "you", nx=True)
    # The library loads its scripts at one node, and may call them at another.
    held = client.lock("work", timeout=30)
    assert held.acquire(blocking=False) and held.extend(5) and held.reacquire()
    assert not client.lock("work").acquire(blocking=False)
    held.release()
    assert client.get("work") is None
    cursor, found = 0, []
    while True:
        # The connection, and so the node, changes with every step.
        client.connection_pool.disconnect()
        cursor, keys = client.scan(cursor, count=200)
        found += keys
        if cursor == 0:
            break
    assert len(found) == len(set(found)) == client.dbsize()
    assert client.info()["role"] == "master"
