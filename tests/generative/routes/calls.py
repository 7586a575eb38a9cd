"""The calls of ../amplify that use data, with arguments whose effect does not depend on time."""

import re
import zlib
from dataclasses import replace
from pathlib import Path

import redis_rows
import sized_calls
from differences import NOT_SENT
from harness.installation import Installation
from harness.resp import Client
from redis_shapes import put
from sized_calls import Call

GROUPS_WITHOUT_DATA = ("cluster", "connection", "pubsub", "scripting", "server", "transactions")


def name_of(call: Call) -> str:
    """The command, and a hash that tells its calls apart."""
    return f"{call.row}/{zlib.crc32(f'{call.kind} {call.text}'.encode()) % 16**5:05x}"


def discover(binary: str, home: Path, only: set[str]) -> dict[str, Call]:
    """The calls by name: those of the given commands, or else of all."""
    with Installation(binary, home, [1]) as installation:
        client = Client(installation.owner.address("redis-cluster"))
        rows = {row.name for row in redis_rows.rows(client) if row.group not in GROUPS_WITHOUT_DATA}
        client.close()
        rows = {row for row in only or rows if not NOT_SENT.fullmatch(row)}
        found = sized_calls.discover(installation.owner, rows.__contains__)
    without_call = sorted(row for row in rows if not found.get(row))
    assert not without_call, f"the node accepts no call of {without_call}"
    calls = (repeatable(call) for calls in found.values() for call in calls)
    return dict(sorted({name_of(call): call for call in calls}.items()))


def repeatable(call: Call) -> Call:
    words = call.template
    if call.row == "xadd":
        words = tuple(b"9000000-*" if word == b"*" else word for word in words)
    elif call.row in ("xclaim", "xautoclaim") or b"IDLE" in words:
        words = put(words, 4, b"0")  # The minimum idle time.
    elif re.fullmatch("[hsz]scan", call.row):
        words = put(words, 2, b"0")  # The cursor.
    elif "rand" in call.row:
        words = tuple(b"-2" if word == b"-1000" else word for word in words)
    return replace(call, template=words)
