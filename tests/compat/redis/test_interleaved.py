"""Two interleaved clients, at Larder and at Redis: WATCH, keyspace events, SCAN and COUNT.

One client is in the middle of something, and another one writes at another node meanwhile.
"""

import os
import random
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import compare
import pytest
from harness import tools
from harness.fixtures import directory, new_nodes
from harness.resp import Client
from harness.servers import Larder, Redis

pytestmark = pytest.mark.lane("redis", "others")

SEQUENCES = int(os.environ.get("REDIS_SEQUENCES", "250")) // 3
FIRST_SEED = int(os.environ.get("REDIS_SEED", "0"))
STEPS = 25  # of a sequence
MARKER = "marker"
FLUSH = [["FLUSHALL"]]
CALL = "return redis.pcall(unpack(ARGV))"


class Pair:
    """The two clients of one server, on an empty database."""

    def __init__(self, first: tuple, second: tuple):
        self.reader, self.writer, self.address = Client(first), Client(second), first
        self.writer.call("FLUSHALL")


@pytest.fixture(scope="module")
def addresses(binary: str) -> Iterator[list]:
    """For Larder and for Redis, the addresses of the two clients."""
    with new_nodes(binary) as nodes, directory() as home:
        nodes.start_all()
        with Redis(tools.newer_redis(), nodes.address, home) as redis:
            redis.write({0: [["CONFIG", "SET", "notify-keyspace-events", "AE"]]})
            yield [[(nodes.address, nodes.port(n, 3)) for n in (0, 1)], [redis.address] * 2]


@pytest.fixture
def both(addresses: list) -> list[Pair]:
    return [Pair(*pair) for pair in addresses]


def without_effect(choice) -> list:
    """Writes that may leave their key as it was, or bring it back to that."""
    return [
        ["RPUSH", "l", "a"], ["LSET", "l", choice([0, -1, 9]), "a"],
        ["LTRIM", "l", 0, choice([0, -1])],
        ["LMOVE", "l", choice("lm"), choice(["LEFT", "RIGHT"]), choice(["LEFT", "RIGHT"])],
        ["SET", "a", "1"], ["DEL", choice("alh")], ["APPEND", "a", ""], ["SETRANGE", "a", 0, "1"],
        ["PEXPIREAT", choice("alh"), 4_000_000_000_000], ["PERSIST", choice("alh")],
        ["INCRBY", "a", 0],
        ["HSET", "h", choice("fg"), "1"], ["HINCRBYFLOAT", "h", "f", 0], ["HINCRBY", "h", "f", 0],
        ["HPEXPIREAT", "h", 4_000_000_000_000, "FIELDS", 1, "f"],
        ["RENAME", choice("ab"), choice("ab")],
        ["PFMERGE", "p"], ["SADD", "s", "a"], ["SMOVE", "s", choice("st"), "a"], ["SPOP", "t"],
        ["ZADD", "z", 1, "a"], ["ZINCRBY", "z", 0, "a"], ["MOVE", "a", 1],
        ["COPY", "l", "l", "DB", 1],
        ["RESTORE", choice("ab"), choice([0, 100_000]), DUMPED, *choice([[], ["REPLACE"]])],
    ]  # fmt: skip


#: `DUMP` of the string "1".
DUMPED = bytes.fromhex("00c0010900f68ab67a8587724d")
FAMILIES = [
    *compare.FAMILIES,
    lambda choice: compare.streams(choice, lambda: choice("xy")),
    compare.fields,
    without_effect,
]
#: These write the metadata of a stream, which aborts a WATCH only in Larder.
ON_GROUPS = {"XGROUP", "XREADGROUP", "XACK", "XCLAIM", "XAUTOCLAIM", "XSETID"}


def writes(rng: random.Random, family, names: set[str]) -> tuple[list, list]:
    """Some commands, and what the writer sends to run them: alone, in MULTI or in scripts."""
    commands = []
    while len(commands) < rng.randint(1, 4):
        command = rng.choice(family(rng.choice))
        # Larder does not create a hash only to delete it.
        is_over = command[0] == "HSETEX" and not {"PXAT", "0"}.isdisjoint(command[:5])
        # SORT takes an empty text for 0, as in Redis 7.0 but not in later releases.
        is_empty = family is compare.others and "" in command
        if len(command) > 1 and command[0] in names and not is_over and not is_empty:
            commands.append(command)
    if any(command[0] == "MOVE" or "DB" in command for command in commands):
        return commands, commands
    in_scripts = [["EVAL", CALL, 0, *command] for command in commands]
    return commands, rng.choice([commands, [["MULTI"], *commands, ["EXEC"]], in_scripts])


def steps(redis: Pair) -> Iterator[tuple[str, list, list]]:
    """Sequences of writes, each after a flush: a label, the commands, and what the writer sends."""
    listed = redis.writer.call("COMMAND", "LIST", "FILTERBY", "ACLCAT", "write")
    names = {name.decode().upper().split("|")[0] for name in listed} - {"FUNCTION"}
    for seed in range(FIRST_SEED, FIRST_SEED + SEQUENCES):
        rng = random.Random(seed)
        yield f"seed {seed}", [["FLUSHALL", "a"]], FLUSH
        for at in range(STEPS):
            commands, sent = writes(rng, FAMILIES[seed % len(FAMILIES)], names)
            yield compare.abridged(f"seed {seed}, step {at}: {sent}"), commands, sent


def events_until_marker(pair: Pair, listener: Client) -> dict:
    """The events of each database and key since the last call."""
    pair.writer.call("SET", MARKER, 1)
    events = defaultdict(list)
    while (message := listener.read())[2:] != [b"__keyevent@0__:set", MARKER.encode()]:
        database, event = message[2].decode().split(":")
        events[database, message[3]].append(event)
    return events


def test_events_have_the_names_of_redis(both: list[Pair]) -> None:
    listeners, names = [Client(pair.address) for pair in both], set()
    for listener in listeners:
        listener.call("PSUBSCRIBE", "__keyevent@[01]__:*")
    for label, _, sent in steps(both[1]):
        for pair in both:
            pair.writer.pipeline(sent)
        ours, theirs = map(events_until_marker, both, listeners, strict=True)
        # Larder reports the keys of a small flush.
        assert ours == theirs or sent == FLUSH, label
        names.update(*theirs.values())
    print(f"{SEQUENCES * STEPS} steps, with {len(names)} events: {' '.join(sorted(names))}")


def test_rare_events_have_the_names_of_redis(both: list[Pair]) -> None:
    """Random commands seldom find the keys and members that these need."""
    lines = """RPUSH l a b a; LINSERT l AFTER b c; LREM l 0 a; SADD s a b; SINTERSTORE t s s;
        SUNIONSTORE t s none; SDIFFSTORE t s none; SDIFFSTORE t s s; ZADD z 1 a 2 b; ZREM z a;
        ZINTERSTORE y 1 z; ZDIFFSTORE y 1 z; ZRANGESTORE y z 0 -1; ZREMRANGEBYSCORE z 0 9;
        GEOADD g 1 1 a; GEOSEARCHSTORE y g FROMMEMBER a BYRADIUS 1 km; HSET h f 1;
        HPEXPIRE h 100 FIELDS 1 f"""
    found = []
    for pair in both:
        listener, events = Client(pair.address), []
        listener.call("PSUBSCRIBE", "__keyevent@0__:*")
        pair.writer.pipeline([line.split() for line in lines.split(";")])
        while events[-1:] != [[b"__keyevent@0__:del", b"h"]]:
            events.append(listener.read()[2:])
        found.append(events)
    assert found[0] == found[1]


def test_watch_aborts_whenever_that_of_redis_does(both: list[Pair]) -> None:
    rng, aborts = random.Random(FIRST_SEED), 0
    for label, commands, sent in steps(both[1]):
        key = str(rng.choice(rng.choice(commands)[1:][: rng.choice([1, 2])]))[:20] or "a"
        read = rng.choice([["HGET", key, "owner"], ["EXISTS", key], ["PING"]])
        # These take different routes: the log, a copy with a write, and a copy without one.
        queued = rng.choice([["SET", "out", 1], ["APPEND", "out", ""], ["XLEN", "none"], ["PING"]])
        aborted = []
        for pair in both:
            assert pair.reader.pipeline([["WATCH", key], read])[0] == b"OK"
            pair.writer.pipeline(sent)
            reply = pair.reader.pipeline([["MULTI"], queued, ["EXEC"]])[-1]
            assert reply is None or isinstance(reply, list), reply
            aborted.append(reply is None)
        ours, theirs = aborted
        may_differ = not ON_GROUPS.isdisjoint(command[0] for command in commands)
        assert ours == theirs or ours and may_differ, f"{label}; WATCH {key}, then {queued}"
        aborts += theirs
    assert aborts > SEQUENCES
    print(f"{SEQUENCES * STEPS} transactions, of which Redis aborted {aborts}")


@pytest.mark.parametrize("queued", [["SET", "out", 1], ["APPEND", "out", 1], ["XLEN", "none"]])
@pytest.mark.parametrize(
    "meanwhile",
    [
        [["SET", "missing", 1], ["DEL", "missing"]],
        [["EXPIRE", "account", 100], ["PERSIST", "account"]],
        [["HINCRBY", "account", "balance", 1]],
        # The history of changes cannot hold these values.
        [["SET", "missing", 1], ["DEL", "missing"], *[["SETRANGE", "large", 999_999, 1]] * 80],
    ],
    ids=["came and went", "had a TTL", "another field", "long ago"],
)
def test_watch_misses_no_change(both: list[Pair], meanwhile: list, queued: list) -> None:
    for pair in both:
        pair.writer.call("HSET", "account", "owner", "ada", "balance", 1)
        pair.reader.pipeline([["WATCH", "account", "missing"], ["HGET", "account", "owner"]])
        for command in meanwhile:
            pair.writer.call(*command)
        assert pair.reader.pipeline([["MULTI"], queued, ["EXEC"]])[-1] is None


def rewrites(key: str, dumped: bytes) -> list[list]:
    """Ways to replace a list with one element, so that no reader finds the key missing."""

    def atomic(*commands):
        return [["MULTI"], *commands, ["EXEC"]]

    push, script = ["RPUSH", key, 1], "redis.call('DEL', KEYS[1]) redis.call('RPUSH', KEYS[1], 1)"
    return [
        atomic(["DEL", key], push),
        atomic(["UNLINK", key], ["HSET", key, "f", 1], ["DEL", key], push),
        atomic(["LPOP", key], push),
        atomic(["LTRIM", key, 1, 0], push),
        atomic(["PEXPIREAT", key, 1], push),
        atomic(["RENAME", key, "spare"], ["RENAME", "spare", key]),
        atomic(["RPOPLPUSH", key, "spare"], ["RPOPLPUSH", "spare", key]),
        atomic(["SINTERSTORE", key, "none"], push),
        [["EVAL", script, 1, key]],
        [["RESTORE", key, 0, dumped, "REPLACE"]],
        [["RPUSH", "spare", 1], ["RENAME", "spare", key]],
        [["SORT", key, "STORE", key]],
        [["RPOPLPUSH", key, key]],
    ]


@pytest.mark.parametrize("scans_in_script", [False, True])
def test_scan_returns_keys_that_are_rewritten(both: list[Pair], scans_in_script: bool) -> None:
    keys = [f"key{n}" for n in range(100)]
    # The script rewrites a key itself, before it scans its own writes.
    script = "redis.call('DEL', KEYS[1]) redis.call('RPUSH', KEYS[1], 1) "
    script += "return redis.call('SCAN', ARGV[1], 'COUNT', 20)"
    for pair in both:
        rng = random.Random(FIRST_SEED)
        pair.writer.pipeline([["RPUSH", key, 1] for key in keys])
        dumped, cursor, found = pair.writer.call("DUMP", keys[0]), 0, set()
        while cursor != b"0":
            scan = ["SCAN", cursor, "COUNT", 20]
            if scans_in_script:
                scan = ["EVAL", script, 1, max(set(keys) - found, key=keys.index), cursor]
            cursor, page = pair.reader.call(*scan)
            found.update(key.decode() for key in page)
            cursor = b"0" if found.issuperset(keys) else cursor
            for key in rng.sample(keys, 20):
                pair.writer.pipeline(rng.choice(rewrites(key, dumped)))
        assert found == set(keys)


def test_a_key_that_a_pipeline_creates_again_is_the_newest(both: list[Pair]) -> None:
    """That makes it young. Only Larder scans from the newest key to the oldest."""
    larder, script = both[0].writer, ["EVAL", "redis.call('SET', 'other', 1)", 0]
    reads = [["SET", "other", 1], ["GET", "other"]] * 4
    creations = [
        [["SET", "key", 1, "NX"]],
        [["SETEX", "key", 100, 1]],
        [["MULTI"], ["HSET", "key", "field", 1], ["EXEC"]],
        [["EVAL", "redis.call('SET', 'key', 1)", 0]],
    ]
    for before in [], [script], reads:
        for creation in creations:
            larder.pipeline([["FLUSHALL"], ["SET", "key", 1], ["SET", "other", 1]])
            replies = larder.pipeline([*before, ["DEL", "key"], *creation, *reads, ["SCAN", 0]])
            assert replies[-1][1] == larder.call("SCAN", 0)[1] == [b"key", b"other"], creation


def test_no_cap_cuts_a_count(both: list[Pair]) -> None:
    many, everything = 6000, ["COUNT", 1_000_000]
    fill = "for n = ARGV[1] + 1, ARGV[1] + 1000 do redis.call('XADD', 'stream', n .. '-1', 'f', n) "
    fill += "redis.call('SADD', 'set', n) redis.call('HSET', 'hash', n, 1) "
    fill += "redis.call('ZADD', 'zset', 1, n) end"
    for pair in both:
        for prefix in "session", "page", "user":
            pair.writer.call("MSET", *(word for n in range(many) for word in (f"{prefix}:{n}", 1)))
        for first in range(0, many, 1000):
            pair.writer.call("EVAL", fill, 0, first)
        call = pair.reader.call
        cursor, keys = call("SCAN", 0, "MATCH", "session:*", *everything)
        assert (cursor, len(keys)) == (b"0", many)
        for command, key, each in ("SSCAN", "set", 1), ("HSCAN", "hash", 2), ("ZSCAN", "zset", 2):
            cursor, found = call(command, key, 0, *everything)
            assert (cursor, len(found)) == (b"0", each * many)
        for group, count in ("counted", everything), ("all", []):
            call("XGROUP", "CREATE", "stream", group, 0)
            for after in ">", 0:
                read = ["XREADGROUP", "GROUP", group, "first", *count, "STREAMS", "stream", after]
                assert len(call(*read)[0][1]) == many
        _, claimed, _ = call("XAUTOCLAIM", "stream", "all", "second", 0, 0, *everything, "JUSTID")
        assert len(call("XCLAIM", "stream", "all", "third", 0, *claimed)) == many


def test_small_sets_of_integers_are_sorted(both: list[Pair]) -> None:
    numbers = random.Random(FIRST_SEED).sample(range(-1000, 1000), 512)
    reads = [["SMEMBERS", "a"], ["SSCAN", "a", 0], ["SORT", "a", "BY", "nosort", "LIMIT", 3, 9]]
    reads += [[name, "a", "b"] for name in ("SINTER", "SUNION", "SDIFF")]
    for pair in both:
        pair.writer.pipeline([["SADD", "a", *numbers], ["SADD", "b", *numbers[:99]]])
    ours, theirs = (pair.reader.pipeline(reads) for pair in both)
    assert ours == theirs


def test_watch_and_events_of_a_database_on_another_shard(binary: str, home: Path) -> None:
    with Larder(binary, home / "larder") as larder:
        reader, writer, listener = (larder.connect() for _ in range(3))
        listener.call("SUBSCRIBE", "__keyspace@1__:key")
        for client in reader, writer:
            client.call("SELECT", 1)
        for queued in ["SET", "out", 1], ["APPEND", "out", 1], ["XLEN", "none"]:
            for key in "other", "key":
                reader.call("WATCH", "key")
                writer.call("APPEND", key, 1)
                writer.call("DEL", key)
                reply = reader.pipeline([["MULTI"], queued, ["EXEC"]])[-1]
                assert reply is None if key == "key" else isinstance(reply, list), (queued, reply)
            assert [listener.read()[2] for _ in range(2)] == [b"append", b"del"]
