"""Tries many argument lists for a row on tiny data, and tells which ones the server accepts."""

import re
import socket
from functools import lru_cache
from typing import NamedTuple

from fixtures import Store, source
from harness.installation import Node
from harness.resp import Client, request
from redis_rows import Arguments, Row
from traffic import END, END_REPLY

#: Runs commands on a fresh copy of a fixture each. In a script, no command blocks. The outcomes
#: return as an error, which discards the writes. ARGV has the fixture, whether the row writes, and
#: each command after its length.
TRY_ALL = """
local function size(reply)
    if type(reply) ~= 'table' then return type(reply) == 'string' and 4 or reply and 1 or 0 end
    local sum = 1
    for _, part in pairs(reply) do sum = sum + size(part) end
    return sum
end
local function stored(key) return #(redis.call('DUMP', key) or '') end
local fixture = redis.call('DUMP', ARGV[1])
local function reset()
    redis.call('DEL', 1, 2)
    redis.call('RESTORE', 1, 0, fixture)
end
reset()
local outcomes, at, before = {}, 3, stored(1)
while ARGV[at] do
    local last = at + ARGV[at]
    local reply = redis.pcall(unpack(ARGV, at + 1, last))
    local outcome = type(reply) == 'table' and reply.err
    if not outcome then
        outcome = type(reply) == 'number' and 20 * math.max(0, math.min(reply, 9)) or size(reply)
        outcome = outcome + (type(reply) == 'string' and #reply or 0)
        if ARGV[2] == 'writes' then
            outcome = outcome + math.abs(stored(1) - before) + stored(2)
            reset()
        end
    end
    outcomes[#outcomes + 1], at = outcome, last + 1
end
error({err = 'OUTCOMES<>' .. table.concat(outcomes, '<>') .. '<>'})
"""
BATCH = 1000


class Outcome(NamedTuple):
    #: The error without the arguments that it quotes, or `None` if the command is accepted.
    error: bytes | None
    #: Grows with the reply and with the change of the data.
    effect: int = 0


@lru_cache(maxsize=4096)
def refusal(error: bytes) -> Outcome:
    return Outcome(re.sub(rb"'.*'|\d+", b"", error)[:70])


class Trials:
    """Tries the commands of one row."""

    def __init__(self, node: Node, store: Store, row: Row, is_spread: bool):
        self.node, self.store, self.row = node, store, row
        #: The kind whose tiny fixture is under key `1`.
        self.kind = "string"
        self.port = "redis"
        plain = (b"1",) * row.least
        store.prepare(store.current or self.kind)
        # The script has keys of several slots.
        self.runs_in_scripts = not is_spread and b"script" not in (
            self.in_script([plain])[0].error or b""
        )
        if b"cluster support" in (self([plain])[0].error or b""):
            self.port = "redis-cluster"

    def __call__(self, candidates: list[Arguments]) -> list[Outcome]:
        run = self.in_script if self.runs_in_scripts else self.on_connection
        batches = (candidates[at : at + BATCH] for at in range(0, len(candidates), BATCH))
        return [outcome for batch in batches for outcome in run(batch)]

    def in_script(self, candidates: list[Arguments]) -> list[Outcome]:
        words = self.row.words
        flat = [b"writes" if self.row.writes else b"reads"]
        for arguments in candidates:
            flat += (b"%d" % (len(words) + len(arguments)), *words, *arguments)
        (reply,) = self.store.client.pipeline([["EVAL", TRY_ALL, 0, source(self.kind), *flat]])
        head, *outcomes = str(reply).encode().split(b"<>")
        if head != b"OUTCOMES":
            raise reply
        return [Outcome(None, int(one)) if one.isdigit() else refusal(one) for one in outcomes[:-1]]

    def on_connection(self, candidates: list[Arguments]) -> list[Outcome]:
        """For commands that scripts cannot call. One that blocks counts as refused."""
        if self.row.writes:
            self.store.prepare(self.kind)
            self.store.mark_written()
        received = bytearray()
        with socket.create_connection(self.node.address(self.port), timeout=3) as client:
            client.sendall(b"".join(request(*self.row.words, *one) + END for one in candidates))
            try:
                while received.count(END_REPLY) < len(candidates) and (
                    more := client.recv(1 << 20)
                ):
                    received += more
            except TimeoutError:
                pass
        outcomes = [
            refusal(reply[1:].partition(b"\r")[0])
            if reply.startswith(b"-")
            else Outcome(None, reply.count(b"\r\n"))
            for reply in bytes(received).split(END_REPLY)[:-1]
        ]
        if len(outcomes) < len(candidates):
            rest = candidates[len(outcomes) + 1 :]
            outcomes += [Outcome(b"no reply"), *(self.on_connection(rest) if rest else [])]
        return outcomes

    def key_slots(self, arguments: Arguments) -> tuple[int, ...]:
        """The indexes of the arguments that are keys."""
        client: Client = self.store.client
        replies = client.pipeline(
            [
                ["COMMAND", "GETKEYS", *self.row.words, *arguments[:at], "?", *arguments[at + 1 :]]
                for at in range(len(arguments))
            ]
        )
        return tuple(at for at, one in enumerate(replies) if isinstance(one, list) and b"?" in one)
