"""The loads: a call with one size or count just below or above a limit or a threshold.

The name of a load is its family and its amount, such as `key-4096`.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from redis_shapes import Repeat, put
from sized_calls import Call, Slot
from sized_cases import ALONE, SizedCase
from sized_values import CREATE, SMALL, Size

KIB, MIB = 1 << 10, 1 << 20
#: The five sizes on nodes of 256Mi. The bytes of a write and of a reply have a margin for names.
KEY_BYTES, VALUE_BYTES, WRITE_BYTES, REPLY_BYTES = 4 * KIB, 4 * MIB, 8 * MIB, 64 * MIB
WRITE_COUNT, MARGIN = 104_857, 64 * KIB
#: Loads of many bytes consist of such values.
PIECE = Size("piece", 100_000, 1)
#: Lua's `unpack` takes fewer than 8,000 values, so a script sends more in several commands.
REPEATS_IN_SCRIPT = 2000
COLLECTIONS = ("list", "set", "zset", "hash", "stream")


class One(Size):
    """The value `1`, which most calls name as a member, a field or a pivot."""

    def value(self, number: int = 0) -> bytes:
        return b"1"


@dataclass
class Work:
    """The commands of a case."""

    call: Call
    #: The hash tag with which all keys begin.
    tag: bytes
    is_script: bool
    key_length: int = 0
    setup: list[list] = field(default_factory=list)
    commands: list[list] = field(default_factory=list)
    #: All keys that the commands name, in order.
    keys: dict[bytes, None] = field(default_factory=dict)

    def key(self, number: int = 0, slot: Slot = Slot.KEY) -> bytes:
        name = b"%s%s%d" % (self.tag, b"key" if slot is Slot.KEY else b"new", number)
        name = name.ljust(self.key_length, b".")
        self.keys[name] = None
        return name

    def words(self, size: Size, number: int = 0) -> list:
        """The call on the keys with this number."""
        pairs = zip(self.call.template, self.call.filled(size, number), strict=True)
        return [self.key(number, s) if s in (Slot.KEY, Slot.MISSING_KEY) else w for s, w in pairs]

    def store(self, size: Size, number: int = 0) -> None:
        key = self.key(number)
        self.setup += CREATE[self.call.kind](key, size.value(number))
        self.setup += [[one[0], key, *one[2:]] for one in SizedCase(self.call, size, ALONE).setup()]

    def store_elements(self, size: Size, count: int) -> None:
        self.store(size)
        key, kind, step = self.key(), self.call.kind, min(5000, MIB // size.length)
        if kind == "stream":
            self.setup += [["XADD", key, n + 1, 1, value(size, n)] for n in range(1, count)]
        elif kind in COLLECTIONS:
            for first in range(1, count, step):
                command = CREATE[kind](key, b"")[0][:2]
                for n in range(first, min(first + step, count)):
                    command += {"zset": [1], "hash": [value(SMALL, n)]}.get(kind, [])
                    command.append(value(size, n))
                self.setup.append(command)

    def repeat(self, size: Size, count: int) -> None:
        """One command with so many different keys, fields or elements."""
        repeat, template = repeat_of(self.call), self.call.template[1:]
        name, *arguments = self.words(size)
        makers: dict[int, Callable[[int], bytes]] = {}
        for at in range(len(template)):
            if template[at] is Slot.KEY:
                makers[at] = self.key
            elif template[at] is Slot.VALUE:
                makers[at] = lambda n: value(size, n)
            elif at in self.call.shape.texts:
                makers[at] = lambda n: value(SMALL, n)
        step = REPEATS_IN_SCRIPT if self.is_script else count
        for first in range(0, count, step):
            numbers, words = range(first, min(first + step, count)), list(arguments)
            if repeat.counter is not None:
                words[repeat.counter] = b"%d" % len(numbers)
            for span in reversed(repeat.spans):
                words[span.start : span.stop] = [
                    makers[at](n) if at in makers else arguments[at] for n in numbers for at in span
                ]
            self.commands.append([name, *words])


def value(size: Size, number: int) -> bytes:
    """Values differ at their end too, because Lua hashes only some bytes of a long string."""
    if size is SMALL:
        return b"2%07d" % number if number else size.value()
    return size.value(number)[:-1] + bytes([(ord("1") + number) % 256])


def repeat_of(call: Call) -> Repeat | None:
    """How the call names many keys, fields or elements. The group includes the call's value."""
    if "." in call.row or call.shape.is_option:
        return None
    slots = [at for at, word in enumerate(call.template[1:]) if word is Slot.VALUE]
    wanted = set(slots or call.shape.texts + call.shape.keys)
    return next((one for one in call.shape.repeats if wanted & set(one.spans[0])), None)


def long_key(work: Work, length: int) -> None:
    work.key_length = length
    if length <= KEY_BYTES:
        work.store(SMALL)
    work.commands.append(work.words(SMALL))


def long_argument(work: Work, length: int) -> None:
    work.store(SMALL)
    work.commands.append(work.words(replace(SMALL, length=length)))


def long_stored_value(work: Work, length: int) -> None:
    """If the call has a value, it is the stored one."""
    size = (One if length == 1 else Size)("stored", length, 1)
    work.store(size)
    work.commands.append(work.words(size))


def long_member(work: Work, length: int) -> None:
    """The call names a stored element, or a stored field."""
    long_stored_value(work, length)
    if work.call.kind == "hash":
        work.setup = [["HSET", work.key(), replace(SMALL, length=length).value(), 1]]


def wrong_type(work: Work, _: int) -> None:
    work.setup += CREATE["list" if work.call.kind == "string" else "string"](work.key(), b"1")
    work.commands.append(work.words(SMALL))


def many_arguments(work: Work, count: int) -> None:
    work.store_elements(SMALL, 20)
    work.repeat(SMALL, count)


def many_bytes(work: Work, total: int) -> None:
    work.store(SMALL)
    work.repeat(PIECE, total // PIECE.length)


def many_commands(work: Work, count: int, size: Size = SMALL) -> None:
    for number in range(min(count, 20)):
        work.store(SMALL, number)
    work.commands += [work.words(size, number) for number in range(count)]


def many_values(work: Work, total: int) -> None:
    many_commands(work, total // PIECE.length, PIECE)


def many_elements(work: Work, count: int, size: Size = SMALL) -> None:
    work.store_elements(size, count)
    words = work.words(size)
    if "pop" in work.call.row and words[-1] == b"1":
        words[-1] = b"%d" % count
    elif work.call.row == "xrange":
        words = list(put(words, 2, b"-", b"+"))
    work.commands.append(words)


def backlog(work: Work, total: int) -> None:
    """A collection of so many bytes. A client that only reads it deletes it afterwards."""
    many_elements(work, total // PIECE.length, PIECE)
    if not work.call.writes:
        work.commands.append([b"DEL", work.key()])


def long_reply(work: Work, total: int) -> None:
    size, count = replace(SMALL, length=1_000_000), total // 1_000_000
    work.store(size)
    if work.call.row in ("mget", "hmget"):
        *head, last = work.words(size)
        work.commands.append(head + [last] * count)
    else:
        work.commands += [work.words(size)] * count


def has_key(call: Call) -> bool:
    return call.has(Slot.KEY, Slot.MISSING_KEY)


def never_blocks(call: Call) -> bool:
    return has_key(call) and not re.search(r"0\.01|BLOCK", call.text)


def is_collection(call: Call) -> bool:
    return call.kind in COLLECTIONS and call.has(Slot.KEY)


def names_member(call: Call) -> bool:
    return bool(re.fullmatch(r"([LSZ]REM|SMOVE|HDEL) .*<value>|LINSERT .*<value> 1", call.text))


def returns_value(call: Call) -> bool:
    pattern = r"(GET|MGET) .*string|(HM?GET|HVALS|LRANGE|SMEMBERS|ZRANGE|XRANGE) .*"
    return not call.has_value and bool(re.fullmatch(pattern, f"{call.text} {call.kind}"))


@dataclass(frozen=True)
class Load:
    family: str
    amount: int
    build: Callable[[Work, int], None]
    takes: Callable[[Call], object]
    #: Matches the text of the calls that are sure to reach the limit. They cover the pairs.
    typical: str
    is_short: bool

    @property
    def name(self) -> str:
        return f"{self.family}-{self.amount}"

    @property
    def count(self) -> int:
        return self.amount if self.family in ("arguments", "commands", "elements") else 1

    @property
    def is_heavy(self) -> bool:
        return self.count > 4000 or self.amount > 2 * MIB

    @property
    def is_extreme(self) -> bool:
        """Whether the load may reach the limits of time and of memory before the five sizes."""
        return self.count > 50_000 or self.amount > WRITE_BYTES + MARGIN


def family(
    name: str, build: Callable, takes: Callable, typical: str, short: list[int], long: list[int]
) -> dict[str, Load]:
    loads = (Load(name, amount, build, takes, typical, amount in short) for amount in short + long)
    return {load.name: load for load in loads}


def around(*limits: int, by: int) -> list[int]:
    """The distance covers the names and the two other writes, which some limits count too."""
    return [amount for limit in limits for amount in (limit - by, limit + by)]


#: Packed collections and hashes, large requests, and a batch's replies and commands.
LENGTHS = around(2 * KIB, 8 * KIB, 16 * KIB, by=100) + around(64 * KIB, 256 * KIB, by=1500)
#: One log entry, and one write.
TOTALS = [4_000_000, 6_000_000, 8_300_000, 8_600_000]
ADDS = r"(MSET|RPUSH|SADD) <key> <value>|(HSET|ZADD) <key> . <value>"
LOADS = {
    **family("small", long_stored_value, bool, ".*<key>.*", [1, SMALL.length], []),
    **family("wrongtype", wrong_type, has_key, ".*", [1], []),
    **family("key", long_key, has_key, ".*", [KEY_BYTES, KEY_BYTES + 1], []),
    # An element may exceed a value by the length of a key.
    **family("argument", long_argument, lambda call: call.has_value, f"{ADDS}|SET <key> <value>",
             [*LENGTHS, MIB, MIB + 1, VALUE_BYTES, VALUE_BYTES + 2 * KEY_BYTES], [VALUE_BYTES + 1]),
    **family("stored", long_stored_value, has_key,
             r"(GET|GETSET|GETDEL|HGETALL|LMOVE|LPOP|ZPOPMIN|RENAME|SUNIONSTORE|XREADGROUP) .*",
             [*LENGTHS, MIB, MIB + 1, VALUE_BYTES], around(4032 * KIB, by=1000)),
    **family("member", long_member, names_member, ".*", [VALUE_BYTES + 1000], [MIB + 1]),
    **family("bytes", many_bytes, lambda call: call.has_value and repeat_of(call), ADDS,
             TOTALS, [4_300_000]),
    **family("values", many_values, lambda call: call.has_value and never_blocks(call), ADDS,
             TOTALS[2:], [*TOTALS[:2], 4_300_000]),
    **family("backlog", backlog, is_collection, r"(LRANGE|HGETALL) .*|(LPOP|ZPOPMIN) <key> 1",
             TOTALS[:2], [4_300_000, 9_000_000]),
    **family("reply", long_reply, returns_value, ".*", [67_000_000, 68_000_000], []),
    **family("arguments", many_arguments, repeat_of, f"{ADDS}|DEL <key>",
             around(128, 1024, 10_000, WRITE_COUNT, by=3), around(100_000, 2 * WRITE_COUNT, by=3)),
    **family("commands", many_commands, never_blocks, r"(INCR|DEL|GET|LPOP) <key>|" + ADDS,
             around(16, 64, 256, 1024, 10_000, by=3), around(WRITE_COUNT, by=3)),
    **family("elements", many_elements, is_collection, ".*",
             around(128, 512, 1000, by=1), around(10_000, by=1)),
}  # fmt: skip
