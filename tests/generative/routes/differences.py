"""The accepted differences from Redis: see docs/redis-commands.md and docs/limits.md."""

import re
from collections.abc import Callable
from functools import cache

from harness.resp import ReplyError

#: Transactions and scripts refuse these commands, or they use no data.
NOT_SENT = re.compile(r"flush(all|db)|move|.*\.help")


def in_pairs(reply: list) -> list[list]:
    return [reply[at : at + 2] for at in range(0, len(reply), 2)]


def each(change: Callable) -> Callable:
    """Applies a function to all values of a nested reply."""

    def apply(reply: object) -> object:
        return [*map(apply, reply)] if isinstance(reply, list) else change(reply)

    return apply


def rounded(word: object) -> object:
    is_decimal = isinstance(word, bytes) and re.fullmatch(rb"-?\d{1,20}\.\d+(e-\d+)?", word)
    return b"%.9g" % float(word) if is_decimal else word


def stream_info(reply: list) -> list:
    if not reply or isinstance(reply[0], list):
        return [*map(stream_info, reply)]
    same = b"name consumers pending length entries first-entry last-entry last-generated-id".split()
    return [pair for pair in in_pairs(reply) if pair[0] in same]


def pending(reply: list) -> list:
    return [one[:2] + one[3:] for one in reply] if reply and isinstance(reply[0], list) else reply


#: The part of a command's reply that must be equal.
COMPARED: dict[str, Callable] = {
    # Unspecified order.
    "KEYS|SMEMBERS|SINTER|SUNION|SDIFF|HKEYS|HVALS": sorted,
    "HGETALL": lambda reply: sorted(in_pairs(reply)),
    "GEO(RADIUS|SEARCH).*": lambda r: sorted(each(rounded)(r)) if isinstance(r, list) else r,
    # Random results, the pages of a scan, and the encoding of a payload.
    "SPOP|.RAND(MEMBER|FIELD)|RANDOMKEY|DUMP": each(lambda one: type(one).__name__),
    ".?SCAN": len,
    # Times, and the counters of streams.
    "H?P?(TTL|EXPIRETIME)": each(lambda time: min(time, 0)),
    "XINFO": stream_info,
    "XPENDING": pending,
    # The digits of coordinates differ between versions of Redis.
    "GEOPOS": each(rounded),
}

#: Limits of one command besides the five sizes: the commands, their error, and the length of an
#: argument or a stored value above which it may occur.
OWN_LIMITS = (
    ("h?incrbyfloat", "NaN or Infinity|not a (valid )?float", 21),
    ("lcs", "their product is limited", 5792),
    ("keys|.?scan", "pattern", 4160),
)
#: The commands that search a whole list, and how many of them a transaction may have.
LIST_SEARCHES, MOST_SEARCHES = ("linsert", "lpos", "lrem"), 1000


@cache
def rule_of(name: bytes) -> Callable | None:
    rules = (rule for names, rule in COMPARED.items() if re.fullmatch(names, name.decode()))
    return next(rules, None)


def comparable(command: list, reply: object) -> object:
    """Of an error, only the code counts, because the texts differ between versions of Redis."""
    if isinstance(reply, ReplyError):
        return str(reply).partition(" ")[0]
    rule = rule_of(command[0])
    if command[0].startswith(b"SORT") and b"BY" in command:
        rule = sorted  # A pattern without `*` leaves a set in its unspecified order.
    return rule(reply) if rule and reply is not None else reply


def through_lua(reply: object) -> object:
    """Lua's numbers are doubles, as in Redis."""
    return each(lambda one: int(float(one)) if isinstance(one, int) else one)(reply)


def for_redis(command: list, reply: object) -> list[list]:
    """The commands with which Redis has the same effect. The first has the same reply."""
    if command[0] in (b"DELIFEQ", b"DELEX") and command[2:] and isinstance(reply, ReplyError):
        # A condition on another type is WRONGTYPE, as in Valkey. Redis 8 has another error.
        return [[b"GET", command[1]]]
    if command[0] == b"DELIFEQ":
        return [[b"DELEX", command[1], b"IFEQ", command[2]]]
    if command[0] == b"SPOP" and reply and not isinstance(reply, ReplyError):
        members = reply if isinstance(reply, list) else [reply]
        return [[b"SRANDMEMBER", *command[1:]], [b"SREM", command[1], *members]]
    return [command]
