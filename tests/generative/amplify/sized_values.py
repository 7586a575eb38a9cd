"""The stored values of the sized cases: each kind of value in each size.

A value of a size is a string, or a collection with one element of that size. A *long* size is a
collection with many tiny elements instead. The stored keys are `1`, `1:1`, `1:2` and so on. The
keys `2`, `2:1`, ... are missing, and serve as destinations.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from fixtures import KEY, KEYSPACE, Kind, collection, geo_point, stream

#: `value_bytes` of a node with 512Mi.
VALUE_BYTES = 8 << 20


@dataclass(frozen=True)
class Size:
    name: str
    length: int
    #: The stored keys with a value of this size.
    keys: int
    elements: int = 1
    value_bytes: int = VALUE_BYTES

    @property
    def is_long(self) -> bool:
        return self.elements > 1

    def value(self, number: int = 0) -> bytes:
        """Digits, so that a small value is also a counter. Each number has another value."""
        return (b"1%04d" % number).ljust(self.length, b"1")


SMALL = Size("small", 8, 1000)
#: Nearly fills a node with fewer keys than `txn_operations`.
NUMEROUS = Size("numerous", 32_000, 7500)
MEDIUM = Size("medium", 225_000, 1000)
#: A thousand appends still fit into the value.
LARGEST = Size("largest", VALUE_BYTES - 4096, 36)
#: One write may still name so many elements.
LONG = Size("long", 8, 1, 419_000)
#: A vector has just doubled at this length.
LONGEST = Size("longest", 8, 1, 2**20 + 1000)
SIZES = (SMALL, NUMEROUS, MEDIUM, LARGEST, LONG, LONGEST)

#: For each kind, the commands that store a value under a key.
CREATE: dict[str, Callable[[bytes, bytes], list[list]]] = {
    "string": lambda key, value: [["SET", key, value]],
    "hyperloglog": lambda key, value: [["PFADD", key, value[:8]]],
    "list": lambda key, value: [["RPUSH", key, value]],
    "set": lambda key, value: [["SADD", key, value]],
    "zset": lambda key, value: [["ZADD", key, 1, value]],
    "geo": lambda key, value: [["GEOADD", key, 1.5, 1.5, value, 1.5, 1.5, 1]],
    "hash": lambda key, value: [["HSET", key, 1, value]],
    # The entry is pending, and the group can also read it as a new one.
    "stream": lambda key, value: [
        ["XADD", key, 1, 1, value],
        ["XGROUP", "CREATE", key, 1, 0],
        ["XCLAIM", key, 1, 1, 0, 1, "FORCE", "JUSTID"],
    ],
}
#: For each kind of collection, the fixture with a number of elements.
CREATE_LONG: dict[str, Callable[[int], Callable]] = {
    "list": lambda count: collection("RPUSH", lambda n, _: [n], count)["many"],
    "set": lambda count: collection("SADD", lambda n, _: [n], count)["many"],
    "zset": lambda count: collection("ZADD", lambda n, _: [1, n], count)["many"],
    "geo": lambda count: collection("GEOADD", geo_point, count)["many"],
    "hash": lambda count: collection("HSET", lambda n, _: [n, n], count)["many"],
    # Pending entries are elements, too.
    "stream": lambda count: stream(count * 3 // 5, 1),
}
#: The small value of each kind, for discovery.
ALL_SMALL = Kind(
    SMALL.name,
    {
        kind: lambda key, create=create: create(key, SMALL.value())
        for kind, create in (CREATE | {KEYSPACE.name: CREATE["string"]}).items()
    },
)


def numbered(number: int, key: bytes = KEY) -> bytes:
    return b"%s:%d" % (key, number) if number else key


def create(kind: str, size: Size, number: int) -> Iterable[list]:
    """The commands that store the value of the key with this number."""
    if size.is_long:
        return CREATE_LONG[kind](size.elements)(numbered(number))
    return CREATE[kind](numbered(number), size.value(number))
