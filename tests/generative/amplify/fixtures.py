"""The data on which cases run, and its repair after a write.

Almost everything is named `1`: the key under test, and one of its members, fields, groups,
consumers and entries. `1` is also a valid count, index, score and timeout. So discovery can fill
any argument with `1`, and only has to search for keywords.

Key `2` is missing, and serves as a destination. Key `3` is a string of 1 MB. Other numbers are
missing keys, and members of the collections.
"""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from harness.resp import Client, ReplyError

KEY, MISSING_KEY, LARGE_KEY = b"1", b"2", b"3"
MB = 1_000_000
LARGE_VALUE = b"a" * MB
#: The elements of `many`, and the elements of 1 MB in `fat`.
MANY, FAT = 50_000, 48
#: The payload of DUMP for so many pending entries fits into one request.
PENDING = 60_000
CONSUMERS = 10_000
TINY = 6
LOAD_ATTEMPTS = 4

Commands = Iterator[list]


def adding(command: str, key: bytes, count: int, element: Callable, step: int = 5000) -> Commands:
    for first in range(1, count + 1, step):
        numbers = range(first, min(first + step, count + 1))
        yield [command, key, *(part for number in numbers for part in element(number))]


def collection(command: str, element: Callable, many: int = MANY) -> dict:
    """The fixtures of a collection. `element` makes the arguments of a number and a value."""

    def small(count: int) -> Callable:
        return lambda key: adding(command, key, count, lambda n: element(n, n))

    def fat(key: bytes) -> Commands:
        yield from adding(command, key, FAT, lambda n: element(n, b"%s%d" % (LARGE_VALUE, n)), 1)
        if command != "HSET":
            yield [command, key, *element(1, 1)]

    return {"tiny": small(TINY), "many": small(many), "fat": fat}


def stream(entries: int, consumers: int, value: bytes = b"1") -> Callable:
    """A stream with a consumer group. All entries but the last third are pending."""

    def commands(key: bytes) -> Commands:
        if len(value) > 1:
            yield from (["XADD", key, n, 1, value] for n in range(1, entries + 1))
        else:
            yield from repeating(key, entries, "'XADD', KEYS[1], n, 1, 1")
        yield ["XGROUP", "CREATE", key, 1, 0]
        pending = entries * 2 // 3
        each = min(pending // consumers, 1000 if len(value) == 1 else 1)
        read = f"'XREADGROUP', 'GROUP', 1, (n - 1) % {consumers} + 1, 'COUNT', {each}"
        yield from repeating(key, pending // each, f"{read}, 'STREAMS', KEYS[1], '>'", each, value)

    return commands


def repeating(key: bytes, count: int, call: str, weight: int = 1, value: bytes = b"1") -> Commands:
    """Scripts that make a call for each `n` up to `count`. A pipeline takes longer."""
    step = max(1, 500 // weight // len(value))
    script = f"for n = tonumber(ARGV[1]), tonumber(ARGV[2]) do redis.call({call}) end"
    for first in range(1, count + 1, step):
        yield ["EVAL", script, 1, key, first, min(first + step - 1, count)]


def geo_point(number: int, member) -> tuple:
    """A grid with steps of 100 m. The first points lie 10 m to 100 km from point `1`."""
    if 1 < number <= TINY:
        return 1.5 + 10.0 ** (number - TINY), 1.5, member
    return 1.5 + (number - 1) % 317 / 1000, 1.5 + number // 317 / 1000, member


def keys(_: bytes) -> Commands:
    """Many keys with the prefix `1`, and some with long names for glob patterns."""
    for first in range(0, 30_000, 5000):
        yield ["MSET", *(part for n in range(first, first + 5000) for part in (f"1:{n}", n))]
    yield ["MSET", *(part for n in range(200) for part in (f"1:{'a' * 4000}{n}", n))]


def string(value: bytes) -> Callable:
    return lambda key: iter([["SET", key, value]])


@dataclass(frozen=True)
class Kind:
    """A type of value. All fixtures together would not fit, so one kind is loaded at a time."""

    name: str
    #: For each fixture, the commands that create it under a key.
    fixtures: dict[str, Callable]
    #: The command group that gets this kind and no other. To other groups it is nothing new.
    group: str | None = None
    #: The commands that create further keys.
    beside: Callable | None = None

    @property
    def large(self) -> list[str]:
        return [name for name in self.fixtures if name != "tiny"] or ["tiny"]


STRING = Kind("string", {"tiny": string(b"11"), "fat": string(LARGE_VALUE)})
#: For commands without a key.
KEYSPACE = Kind("keyspace", {"tiny": string(b"11")}, beside=keys)
KINDS = [
    STRING,
    Kind("hyperloglog", {
        "tiny": lambda key: adding("PFADD", key, TINY, lambda n: [n]),
        "many": lambda key: adding("PFADD", key, 20_000, lambda n: [n]),
    }, group="hyperloglog"),
    Kind("list", collection("RPUSH", lambda _, value: [value])),
    Kind("set", collection("SADD", lambda _, value: [value])),
    # Equal scores, which ranges by name need. The geospatial index has different ones.
    Kind("zset", collection("ZADD", lambda _, value: [1, value])),
    Kind("geo", collection("GEOADD", geo_point), group="geo"),
    Kind("hash", collection("HSET", lambda number, value: [number, value])),
    Kind("stream", {
        "tiny": stream(TINY, 1),
        "many": stream(PENDING, 1),
        "crowded": stream(CONSUMERS * 3 // 2, CONSUMERS),
        "fat": stream(FAT, 1, LARGE_VALUE),
    }),
    KEYSPACE,
]  # fmt: skip
#: The tiny fixture of each kind, for discovery.
ALL_TINY = Kind("tiny", {kind.name: kind.fixtures["tiny"] for kind in KINDS})

#: Library `1` has function `1`.
LIBRARY = (
    b"#!lua name=1\nredis.register_function{function_name = '1', flags = {'no-writes'}, "
    b"callback = function(keys, arguments) return arguments end}"
)
SCRIPT = b"return ARGV"
SCRIPT_SHA1 = hashlib.sha1(SCRIPT).hexdigest().encode()


def source(fixture: str) -> bytes:
    """The key from which a fixture is copied. It has the hash slot of key `1`."""
    return b"fixture:{1}" + fixture.encode()


class Store:
    """The keyspace under test."""

    def __init__(self, address: tuple[str, int]):
        self.client = Client(address)
        self.kind: Kind | None = None
        self.keys: set[bytes] = set()
        #: The payload of FUNCTION DUMP while only `LIBRARY` is loaded.
        self.functions = b""
        #: The fixture that key `1` holds, or `None` if a case may have changed something.
        self.current: str | None = None

    def load(self, kind: Kind) -> None:
        """Replaces all keys. On a busy machine a write may time out; then it starts again."""
        for attempts_left in range(LOAD_ATTEMPTS - 1, -1, -1):
            try:
                return self.load_once(kind)
            except ReplyError:
                if not attempts_left:
                    raise

    def load_once(self, kind: Kind) -> None:
        self.kind, self.current = kind, None
        self.client.call("FLUSHDB")
        self.client.call("MSET", KEY, 1, LARGE_KEY, LARGE_VALUE)
        for name, commands in kind.fixtures.items():
            for command in commands(source(name)):
                self.client.call(*command)
        if kind.beside:
            for command in kind.beside(b""):
                self.client.call(*command)
        self.keys = set(self.client.call("KEYS", "*"))

    def prepare(self, fixture: str) -> None:
        """Puts a fixture under key `1`, and undoes what earlier cases have written."""
        if self.current == fixture:
            return
        commands = [
            ["UNLINK", KEY, MISSING_KEY],
            ["COPY", source(fixture), KEY],
            ["STRLEN", LARGE_KEY],
            ["DBSIZE"],
            ["SELECT", 1],
            ["DBSIZE"],
            ["SELECT", 0],
            ["FUNCTION", "DUMP"],
            ["EVALSHA", SCRIPT_SHA1, 0],
        ]
        _, copied, length, size, _, moved, _, functions, ran = self.client.pipeline(commands)
        if functions != self.functions or ran != []:
            self.load_code()
        if moved:
            self.client.pipeline([["SELECT", 1], ["FLUSHDB"], ["SELECT", 0]])
        if length != MB:
            self.client.pipeline([["SET", LARGE_KEY, LARGE_VALUE]])
        if size != len(self.keys) or copied != 1:
            found = set(self.client.call("KEYS", "*"))
            added = sorted(found - self.keys)
            for first in range(0, len(added), 1000):
                self.client.call("UNLINK", *added[first : first + 1000])
            if not self.keys <= found | {KEY, LARGE_KEY}:
                self.load(self.kind)
            if self.client.call("COPY", source(fixture), KEY, "REPLACE") != 1:
                raise ReplyError(f"fixture {fixture} is missing")
        self.current = fixture

    def load_code(self) -> None:
        self.client.call("FUNCTION", "FLUSH")
        self.client.call("FUNCTION", "LOAD", LIBRARY)
        self.client.call("SCRIPT", "LOAD", SCRIPT)
        self.functions = self.client.call("FUNCTION", "DUMP")

    def mark_written(self) -> None:
        self.current = None
