"""SUBSCRIBE and PUBLISH: the replies are those of Redis, and messages reach every node."""

import random
import subprocess
import time

import redis

from harness.nodes import Nodes
from harness.resp import Connection
from harness.timeouts import converges
from hostile import MIB, memory

NAMES = ["a", "b", "news:1", "a b"]
PATTERNS = ["*", "a*", "?", "news:[0-9]", "\\a"]
# Commands whose events tell all that they do. Larder has no event for a command such as INCR. Each
# TTL becomes another number, because `expire` tells only that a key ends at another time. On a fast
# machine, two commands with the same number may run within a millisecond.
CHANGES = [
    ["SET", "k", "1"], ["SET", "k", "1", "EX", "TTL"], ["SET", "k", "2", "KEEPTTL"], ["DEL", "k"],
    ["EXPIRE", "k", "TTL"], ["PEXPIRE", "k", "TTL000"], ["PERSIST", "k"], ["EXPIRE", "k", "-1"],
    ["SETEX", "k", "TTL", "x"], ["SETNX", "k", "x"], ["GETDEL", "k"], ["GETEX", "k", "EX", "TTL"],
    ["MSET", "k", "1", "l", "2"], ["DEL", "l", "k", "none"], ["HSET", "h", "f", "1", "g", "2"],
    ["GET", "k"], ["SET", "k", "1", "XX"], ["EXPIRE", "none", "5"], ["UNLINK", "h"],
]


def until_end(connection: Connection) -> list:
    """All replies and messages up to now. Some have no order in Redis."""
    connection.send(["PING", "end"])
    found = []
    while not found or not found[-1].endswith(b"$3\r\nend\r\n"):
        found.append(connection.reply())
    return sorted(found)


def beside_redis(larder: tuple, other: tuple, commands: int, seed: int) -> None:
    """Random subscriptions and messages, and then random changes of keys."""
    chance = random.Random(seed)
    choose = chance.choice
    for version in (2, 3):
        listeners = [Connection(*address, version=version) for address in (larder, other)]
        clients = [Connection(*address, version=version) for address in (larder, other)]
        for _ in range(commands):
            command = choose([
                ["SUBSCRIBE", choose(NAMES), choose(NAMES)], ["PSUBSCRIBE", choose(PATTERNS)],
                ["UNSUBSCRIBE", choose(NAMES)], ["PUNSUBSCRIBE", choose(PATTERNS), "none"],
                ["UNSUBSCRIBE"], ["PUNSUBSCRIBE"], ["SUBSCRIBE"], ["PING"], ["PING", "a", "b"],
                ["SSUBSCRIBE", choose(NAMES), choose(NAMES)], ["SUNSUBSCRIBE", choose(NAMES)], ["SUNSUBSCRIBE"],
            ])
            message = choose([
                ["PUBLISH", choose(NAMES), choose(["", "x", "a\r\nb"])], ["PUBLISH", "a"],
                ["PUBSUB", "NUMSUB", *NAMES], ["PUBSUB", "NUMPAT"], ["PUBSUB", "nope"],
                ["SPUBLISH", choose(NAMES), choose(["", "x"])], ["PUBSUB", "SHARDNUMSUB", *NAMES],
                ["PUBSUB", "SHARDCHANNELS", choose("abc")], ["PUBSUB", "CHANNELS", choose("abc")],
            ])
            for connection in listeners:
                connection.send(command)
            ours, theirs = (until_end(connection) for connection in listeners)
            if len(command) == 1:
                # The last subscription to end is any of them.
                ours, theirs = (sorted(b"".join(one)) for one in (ours, theirs))
            assert ours == theirs, f"{command}\nLarder: {ours}\nRedis:  {theirs}"
            ours, theirs = (connection.ask(*message) for connection in clients)
            assert ours == theirs, f"{message}\nLarder: {ours}\nRedis:  {theirs}"
            ours, theirs = (until_end(connection) for connection in listeners)
            assert ours == theirs, f"after {message}\nLarder: {ours}\nRedis:  {theirs}"
        for connection in listeners:
            connection.ask("RESET")
            if version == 3:
                connection.ask("HELLO", 3)
        for connection in clients:
            connection.ask("FLUSHALL")
            connection.ask("CONFIG", "SET", "notify-keyspace-events", "KEA")
        for connection in listeners:
            connection.ask("PSUBSCRIBE", "__key*__:*")
        # A node notifies after it has replied, so events of the flush may still come, also for
        # this key.
        for client, listener in zip(clients, listeners):
            client.ask("SET", "begun", "1")
            while not listener.reply().endswith(b":set\r\n$5\r\nbegun\r\n"):
                pass
        for _ in range(commands):
            seconds = str(chance.randint(100, 1_000_000))
            change = [part.replace("TTL", seconds) for part in choose(CHANGES)]
            ours, theirs = (connection.ask(*change) for connection in clients)
            assert ours == theirs, f"{change}\nLarder: {ours}\nRedis:  {theirs}"
            listeners[1].send(["PING", "end"])
            while not (theirs := listeners[1].reply()).endswith(b"$3\r\nend\r\n"):
                try:
                    ours = listeners[0].reply()
                except TimeoutError:
                    ours = None
                assert ours == theirs, f"after {change}\nLarder: {ours}\nRedis:  {theirs}"
        for connection in (*listeners, *clients):
            connection.close()
    print(f"{4 * commands} subscriptions, messages and changes of keys: the same as Redis")


class Listener:
    """A subscriber at a node."""

    def __init__(self, nodes: Nodes, ordinal: int, version: int, *names: str):
        # The client closes its connections when it is no longer referenced.
        self.client = redis.Redis(
            host=nodes.address, port=nodes.port(ordinal, 3), protocol=version
        )
        self.pubsub = self.client.pubsub()
        subscribe = self.pubsub.psubscribe if "*" in names[0] else self.pubsub.subscribe
        subscribe(*names)
        for _ in names:
            assert self.next()["type"].endswith("subscribe")

    def next(self) -> dict:
        return converges("a message", lambda: self.pubsub.get_message(timeout=1))

    def data(self) -> bytes:
        return self.next()["data"]


def every_node(nodes: Nodes) -> None:
    """Messages and changes of keys reach subscribers on all nodes, in order."""
    clients = [redis.Redis(host=nodes.address, port=nodes.port(n, 3)) for n in range(3)]
    listeners = [Listener(nodes, n, version, "news") for n in range(3) for version in (2, 3)]
    for sender in clients:
        converges("all subscribers", lambda: sender.pubsub_numsub("news") == [(b"news", 6)])
        for number in range(500):
            assert sender.publish("news", number) == 6, "those on all nodes"
        for listener in listeners:
            assert [int(listener.data()) for _ in range(500)] == list(range(500))
    events = [Listener(nodes, n, 3, "__keyevent@*__:*") for n in range(3)]
    clients[0].set("short", "x", px=100)
    larder = [nodes.binary, "--endpoints", nodes.endpoint(0)]
    create = [*larder, "keyspace", "create", "7", "--max-memory", "1MiB", "--policy", "allkeys"]
    subprocess.run(create, check=True, timeout=60, stdout=subprocess.DEVNULL)
    for listener in events:
        found = [(event["channel"], event["data"]) for event in (listener.next() for _ in range(3))]
        assert found == [
            (b"__keyevent@0__:%s" % event, b"short") for event in (b"set", b"expire", b"expired")
        ], found
    small = redis.Redis(host=nodes.address, port=nodes.port(1, 3), db=7)
    evicted = Listener(nodes, 2, 2, "__keyevent@7__:evicted")
    for number in range(20):
        small.set(f"large:{number}", b"x" * (100 << 10))
    assert evicted.data().startswith(b"large:")
    print("messages and changes of keys reached the subscribers on all nodes")


def slow(nodes: Nodes) -> None:
    """A subscriber that never reads loses its connection. Others and the publisher do not wait."""
    lazy = Connection(nodes.address, nodes.port(0, 3))
    lazy.ask("SUBSCRIBE", "flood")
    listener = Listener(nodes, 0, 2, "flood")
    client = redis.Redis(host=nodes.address, port=nodes.port(0, 3))
    assert client.pubsub_numsub("flood") == [(b"flood", 2)]
    before, slowest = memory(nodes.processes[0].pid), 0.0
    for number in range(200):
        begun = time.monotonic()
        client.publish("flood", b"%d" % number + b"x" * MIB)
        assert listener.data().startswith(b"%dx" % number)
        slowest = max(slowest, time.monotonic() - begun)
    grown = memory(nodes.processes[0].pid) - before
    assert client.pubsub_numsub("flood") == [(b"flood", 1)]
    assert grown < 64 * MIB, f"memory grew by {grown / MIB:.0f} MiB"
    log = (nodes.home / "node-0.log").read_text()
    assert "it does not read its messages fast enough" in log
    lazy.close()
    print(f"200 MiB that a subscriber does not read took {grown / MIB:.0f} MiB; others waited at "
          f"most {slowest * 1000:.0f} ms")


def run(nodes: Nodes) -> None:
    every_node(nodes)
    slow(nodes)
