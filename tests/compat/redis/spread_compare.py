"""The random commands of compare.py in a spread keyspace, beside Redis and Redis Cluster."""

import re
import time
from collections import Counter

import compare
from harness.resp import Connection

# Redis Cluster refuses these across slots, and Larder does not.
SPLIT = {"MGET", "EXISTS", "TOUCH", "MSET", "DEL", "UNLINK"}
TRANSACTIONS = {"MULTI", "EXEC", "DISCARD", "WATCH", "UNWATCH"}


def is_comparable(command: list) -> bool:
    """Whether a command names all its keys. A page of SCAN ends with the partitions of a shard."""
    if command[0] == "EVAL":
        return command[2] != "0" and not re.search(r"'(none|h)'\)", command[1])
    if command[0] in ("SORT", "SORT_RO"):
        # After an incomplete LIMIT, Redis does not take the word after STORE for a key.
        return {"BY", "GET"}.isdisjoint(command) and command[2:5] != ["LIMIT", "1", "STORE"]
    return command[0] != "SCAN"


def tagged(command: list, tag: str, redis: Connection) -> list:
    """The command with a hash tag in each key."""
    reply = redis.ask("COMMAND", "GETKEYS", *command)
    keys = set(reply.decode().split("\r\n")[2::2]) if reply[:1] == b"*" else set()
    # Another argument with the name of a key gets the tag too, for both servers.
    return [command[0], *(f"{word}{{{tag}}}" if word in keys else word for word in command[1:])]


def assert_same(
    command: list, sent: list, ours: bytes, theirs: bytes, seed: int, begun: float
) -> None:
    assert compare.same(command, ours, theirs, begun), (
        f"seed {seed}: {sent}\nLarder: {ours!r}\nRedis:  {theirs!r}"
    )


def one_slot(larder: Connection, redis: Connection, seed: int) -> int:
    """All commands work as in Redis if their keys have one hash tag, also in transactions."""
    commands = [*filter(is_comparable, compare.sequence(seed, compare.FAMILIES)), ["DISCARD"]]
    commands.append(["UNWATCH"])
    sent = [tagged(command, str(seed), redis) for command in commands]
    begun = time.monotonic()
    larder.send(*sent)
    redis.send(*sent)
    for command, words in zip(commands, sent, strict=True):
        assert_same(command, words, larder.reply(), redis.reply(), seed, begun)
    return len(sent)


def any_slot(larder: Connection, redis: Connection, cluster: Connection, seed: int) -> Counter:
    """Larder refuses what Redis Cluster refuses, without any effect. The rest works as in Redis."""
    commands = filter(is_comparable, compare.sequence(seed, compare.FAMILIES))
    commands = [command for command in commands if command[0] not in TRANSACTIONS]
    begun = time.monotonic()
    cluster.send(*commands)
    larder.send(*commands)
    counts: Counter = Counter()
    for command in commands:
        is_across, ours = cluster.reply().startswith(b"-CROSSSLOT"), larder.reply()
        if is_across and command[0] not in SPLIT:
            # Larder may find a wrong argument first.
            assert ours.startswith((b"-CROSSSLOT", b"-ERR")), f"seed {seed}: {command}: {ours!r}"
            counts["refused"] += ours.startswith(b"-CROSSSLOT")
        else:
            assert_same(command, command, ours, redis.ask(*command), seed, begun)
            counts["split" if is_across else "same"] += 1
    return counts


def transactions(larder: Connection, cluster: Connection) -> None:
    """Both refuse a transaction or a script across slots, and apply nothing of it."""
    script = "return redis.call('MSET', KEYS[1], 1, KEYS[2], 2)"
    for commands in (
        [["MULTI"], ["SET", "a", 1], ["SET", "b", 2], ["EXEC"]],
        [["MULTI"], ["SET", "a", 1], ["RENAME", "a", "b"], ["EXEC"]],
        [["WATCH", "a", "b"]],
        [["EVAL", script, 2, "a", "b"]],
        [["BLPOP", "a", "b", 0]],
        [["XREAD", "BLOCK", 0, "STREAMS", "a", "b", "$", "$"]],
    ):
        for server in (cluster, larder):
            server.send(["FLUSHDB"], *commands)
            replies = [server.reply() for _ in range(1 + len(commands))]
            assert any(reply.startswith(b"-CROSSSLOT") for reply in replies), (commands, replies)
            assert replies[-1][:1] == b"-" and server.ask("DBSIZE") == b":0\r\n", commands


def run(larder: tuple, redis: tuple, cluster: tuple, seeds: range) -> None:
    counts: Counter = Counter()
    for version, half in (2, seeds[: len(seeds) // 2]), (3, seeds[len(seeds) // 2 :]):
        servers = [Connection(*address, version=version) for address in (larder, redis, cluster)]
        for seed in half:
            counts["same"] += one_slot(*servers[:2], seed)
            counts += any_slot(*servers, seed)
        transactions(servers[0], servers[2])
        for server in servers:
            server.close()
    assert counts["refused"] and counts["split"], counts
    print(
        f"spread: {counts['same']} random commands with the replies of Redis, {counts['split']} "
        f"more across slots, and {counts['refused']} refused as by Redis Cluster"
    )
