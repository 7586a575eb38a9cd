"""Random commands that build keys of every type, with extreme values.

Each seed has every boundary of the lists below. The seed decides their contents and neighbours.
"""

import random
from collections.abc import Iterator

KEY_BYTES, VALUE_BYTES = 4096, 1024 * 1024
YEAR_MS = 366 * 24 * 3600 * 1000
#: Where RDB, listpacks, varints or Larder's own encodings change, each with room for a header.
LENGTHS = sorted({n - less for n in (64, 128, 4096, 8192, 16384) for less in range(8)} | {0, 1})
#: Where integers get another encoding, and texts that only look like integers.
NUMBERS = [
    *(str(sign * 2**bits + off) for bits in (7, 12, 15, 23, 31, 63) for sign in (1, -1)
      for off in (-1, 0)),
    "0", "-0", "007", "+1", " 1", "1.0", "1e3",
]  # fmt: skip
SCORES = ["0", "inf", "-inf", "0.1", "-2.5", "5e-324", "1.7976931348623157e308", "9007199254740993"]
#: From an hour to the year 9999, in milliseconds from now. Fields end before the year 4200.
KEY_TTLS = [3_600_000, 99 * YEAR_MS, 101 * YEAR_MS, 7900 * YEAR_MS]
FIELD_TTLS = [3_600_000, 99 * YEAR_MS, 101 * YEAR_MS, 2000 * YEAR_MS]
#: More elements than one gRPC request of the tools has.
MANY = 33_000
HIGHEST = 2**64 - 1

Command = list
Commands = Iterator[Command]


class Values:
    """The commands of one seed. A key's name says what is special about it."""

    def __init__(self, seed: int, now_ms: int):
        self.random, self.now_ms = random.Random(seed), now_ms

    def text(self, length: int) -> bytes:
        """Bytes that are random, compressible, or need escapes in JSON."""
        kind = self.random.randrange(3)
        if kind == 0:
            return self.random.randbytes(length)
        unit = b"abc" if kind == 1 else b'"\\\r\n\x00\x01'
        return (unit * (length // len(unit) + 1))[:length]

    def element(self) -> bytes:
        if self.random.random() < 0.5:
            return self.random.choice(NUMBERS).encode()
        return self.text(self.random.randrange(70))

    def all_elements(self) -> list[bytes]:
        found = [self.text(length) for length in LENGTHS] + [n.encode() for n in NUMBERS]
        self.random.shuffle(found)
        return found

    def add(self, kind: str, key: bytes, element: bytes) -> Command:
        return {
            "list": ["RPUSH", key, element],
            "set": ["SADD", key, element],
            "zset": ["ZADD", key, self.random.choice(SCORES), element],
            "hash": ["HSET", key, self.text(self.random.randrange(9)), element],
            "hash-names": ["HSET", key, element, self.element()],
            "stream": ["XADD", key, "1-*", self.element(), element, "state", "x"],
            "stream-names": ["XADD", key, "1-*", element, self.element()],
        }[kind]

    def boundaries(self) -> Commands:
        for length in [*LENGTHS, VALUE_BYTES]:
            yield ["SET", f"string:{length}", self.text(length)]
        for number in NUMBERS:
            yield ["SET", f"number:{number}", number]
        yield ["SET", b"longest-key:".ljust(KEY_BYTES, b"\xff"), "v"]
        for kind in "list", "set", "zset", "hash", "hash-names", "stream", "stream-names":
            for element in self.all_elements():
                # A stream for each length, because a server may refuse one of them.
                size = f":{len(element)}" if kind.startswith("stream") else ""
                yield self.add(kind, f"{kind}:boundaries{size}".encode(), element)
        for kind in "list", "set", "zset":
            yield self.add(kind, f"{kind}:longest-element".encode(), self.text(VALUE_BYTES))
        yield ["HSET", "hash:longest-field", "f", self.text(VALUE_BYTES - 1)]
        # A field with a deadline takes more bytes.
        yield ["HSET", "hash:longest-field-expires", "f", self.text(VALUE_BYTES - 1)]
        yield ["HPEXPIREAT", "hash:longest-field-expires", self.now_ms + YEAR_MS, "FIELDS", 1, "f"]
        yield ["XADD", "stream:longest-entry", "1-1", "f", self.text(VALUE_BYTES - 32)]

    def large(self) -> Commands:
        for start in range(0, MANY, 3000):
            names = [str(n) for n in range(start, start + 3000)]
            yield ["RPUSH", "list:many", *names]
            yield ["ZADD", "zset:many", *(word for name in names for word in (name, name))]
            yield ["HSET", "hash:many", *(word for name in names for word in (name, ""))]
        yield ["HPEXPIREAT", "hash:many", self.now_ms + FIELD_TTLS[2], "FIELDS", 2, 0, MANY - 1]
        # The tools gather these under another key, which needs the hash slot of the name.
        for key in b"list:{tag}:many", b"list:{}:}{many", b"list:many:".ljust(KEY_BYTES, b"{"):
            yield from (["RPUSH", key, *range(at, at + 3000)] for at in range(0, MANY, 3000))
        for _ in range(100):
            yield ["XADD", "stream:large-entries", "1-*", "f", self.text(11_000)]
        # Its JSON has six bytes for each byte.
        for _ in range(5):
            yield ["RPUSH", "list:large", b"\x01" * (VALUE_BYTES - self.random.randrange(9))]

    def deadlines(self) -> Commands:
        for ttl in KEY_TTLS:
            for kind in "list", "hash", "stream":
                key = f"{kind}:expires:{ttl}".encode()
                yield self.add(kind, key, self.element())
                yield ["PEXPIREAT", key, self.now_ms + ttl]
            yield ["SET", f"string:expires:{ttl}", "v", "PXAT", self.now_ms + ttl]
        yield ["PEXPIREAT", "list:many", self.now_ms + KEY_TTLS[-1]]
        for ttl in FIELD_TTLS:
            key = f"hash:field-expires:{ttl}"
            yield ["HSET", key, "lasting", self.element(), "f", self.element(), "", ""]
            yield ["HPEXPIREAT", key, self.now_ms + ttl, "FIELDS", 2, "f", ""]

    def streams(self) -> Commands:
        yield ["XGROUP", "CREATE", "stream:only-a-group", "g", "$", "MKSTREAM"]
        yield ["XGROUP", "CREATE", "stream:never-used", "g", "$", "MKSTREAM"]
        yield ["XGROUP", "DESTROY", "stream:never-used", "g"]
        yield ["XADD", "stream:trimmed-to-nothing", "MAXLEN", 0, "5-5", "f", "v"]
        for entry in "0-1", f"0-{HIGHEST}", f"{2**63}-0", f"{HIGHEST}-{HIGHEST}":
            yield ["XADD", "stream:extreme-ids", entry, "f", "1", "f", "2"]
        for number in range(12):
            yield from self.stream(f"stream:groups:{number}")

    def stream(self, key: str) -> Commands:
        """A stream with random consumer groups, deletions and claims."""
        choice, count = self.random.choice, 1
        groups, consumers = ["g", b"\xff group"], ["c", "", b"\x00 consumer"]
        yield ["XADD", key, "1-0", "f", "v"]
        yield from (["XGROUP", "CREATE", key, group, "0"] for group in groups)
        for _ in range(self.random.randrange(60)):
            group, consumer = choice(groups), choice(consumers)
            entry = f"{self.random.randint(1, count)}-0"
            if self.random.random() < 0.4:
                count += 1
                yield ["XADD", key, f"{count}-0", choice(["f", "g"]), self.element()]
                continue
            yield choice(
                [
                    ["XREADGROUP", "GROUP", group, consumer, "COUNT", 3, "STREAMS", key, ">"],
                    ["XREADGROUP", "GROUP", group, consumer, "COUNT", 1, "STREAMS", key, ">"],
                    ["XCLAIM", key, group, consumer, 0, entry, "IDLE", 600_000, "RETRYCOUNT", 9],
                    ["XGROUP", "CREATECONSUMER", key, group, consumer],
                    ["XACK", key, group, entry],
                    ["XDEL", key, entry],
                    ["XTRIM", key, "MAXLEN", self.random.randrange(9)],
                ]
            )

    def small(self) -> Commands:
        for _ in range(200):
            kind = self.random.choice(["list", "set", "zset", "hash"])
            key = f"{kind}:random:{self.random.randrange(8)}".encode()
            yield self.add(kind, key, self.element())

    def databases(self) -> dict[int, list[Command]]:
        code = "#!lua name=lib{0}\nredis.register_function('f{0}', function() return {0} end)"
        functions = [["FUNCTION", "LOAD", code.format(number)] for number in range(2)]
        first = [*self.boundaries(), *self.large(), *self.deadlines(), *self.streams(), *functions]
        return {0: first, 1: [*self.small(), *self.stream("stream:jobs")], 3: [*self.small()]}
