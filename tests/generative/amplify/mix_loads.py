"""The loads of the mix. Each is sent to one node, and returns the errors of its clients."""

import os
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial

import prompt_clients
from harness.installation import Node
from harness.resp import request
from mix_cluster import FILLER_BYTES, MIB
from prompt_clients import Outcome
from sized_cases import SizedCase
from sized_values import LARGEST, LONG, MEDIUM, SMALL, VALUE_BYTES, Size
from traffic import connect

#: The stored values of the generated cases take about this part of a node's limit.
STORED_PART = 8
#: The keys that one write may change, for each MiB of the limit, and at most.
KEYS_PER_MIB, MOST_KEYS = 409, 400_000
IDLE_PER_MIB = 4


@dataclass(frozen=True)
class Load:
    text: str
    send: Callable[[Node], Outcome]


def scaled(size: Size, limit_mib: int) -> Size:
    value_bytes = limit_mib * MIB // 64
    length = size.length + value_bytes - VALUE_BYTES if size is LARGEST else size.length
    keys = min(size.keys, limit_mib * MIB // STORED_PART // length)
    elements = min(size.elements, limit_mib * KEYS_PER_MIB)
    return replace(size, length=length, keys=keys, elements=elements, value_bytes=value_bytes)


def generated(cases: Iterable[SizedCase], limit_mib: int) -> dict[tuple[str, Size], list[Load]]:
    """The cases of every command and method, by the kind and the size of their stored values."""
    loads = defaultdict(list)
    for case in cases:
        if case.size in (SMALL, MEDIUM, LARGEST, LONG):
            case = replace(case, size=scaled(case.size, limit_mib))
            loads[case.call.kind, case.size].append(
                Load(case.text, partial(prompt_clients.send, case=case))
            )
    return loads


def crowd(text: str, clients: int, commands: Callable[[], list[list]], idle: int = 0) -> Load:
    """Clients that all send the same commands, beside idle ones."""

    def send(node: Node) -> Outcome:
        data = b"".join(request(*command) for command in commands())
        with ExitStack() as stack:
            for _ in range(idle):
                stack.enter_context(connect(node.address())).send(request("PING"))
            return prompt_clients.send_bytes(node.address(), [data] * clients)

    return Load(f"{text}; {clients} clients", send)


def bulk(limit_mib: int) -> list[Load]:
    """The largest and the most numerous requests that need no stored value."""
    value_bytes = limit_mib * MIB // 64
    write_bytes, keys = value_bytes * 15 // 8, min(limit_mib * KEYS_PER_MIB, MOST_KEYS)

    def sets(count: int, length: int) -> list[list]:
        value, name = os.urandom(length), os.urandom(2).hex()
        return [["SET", f"{name}{number}", value] for number in range(count)]

    def mset(count: int, length: int) -> list[list]:
        return [["MSET", *(word for one in sets(count, length) for word in one[1:])]]

    def multi(count: int, length: int) -> list[list]:
        return [["MULTI"], *sets(count, length), ["EXEC"]]

    def reads_of_tiny_elements() -> list[list]:
        stored = [["RPUSH", "tiny", *[""] * 4000], ["LTRIM", "tiny", 0, 3999]]
        return [*stored, ["MULTI"], *[["LRANGE", "tiny", 0, -1]] * 1000, *sets(1, 1), ["EXEC"]]

    fillers = write_bytes // (FILLER_BYTES + 16)
    return [
        crowd("the largest MSET", 3, lambda: mset(fillers, FILLER_BYTES)),
        crowd("the largest MULTI", 3, lambda: multi(fillers, FILLER_BYTES)),
        crowd("MSET of the most keys", 1, lambda: mset(keys, 1)),
        crowd("MSET of half as many keys", 3, lambda: mset(keys // 2, 1)),
        crowd("MULTI of many keys", 1, lambda: multi(keys // 4, 1)),
        crowd("MULTI that returns the most elements", 3, reads_of_tiny_elements),
        crowd("MSET of 4 MB", 10, lambda: mset(1800, FILLER_BYTES)),
        crowd("SET of 1 MB", 50, lambda: sets(1, 1_000_000)),
        crowd("a pipeline of SET", 50, lambda: sets(200, FILLER_BYTES)),
        crowd("the largest PUBLISH", 3, lambda: [["PUBLISH", "news", bytes(value_bytes - 100)]]),
        crowd("CLIENT LIST", 100, lambda: [["CLIENT", "LIST"]], idle=limit_mib * IDLE_PER_MIB),
    ]
