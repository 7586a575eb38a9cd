"""The calls of the sized cases: the discovered shapes of each row, with slots for keys and values.

The rows come from the server and from the descriptors, so a new one gets its calls by itself.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from enum import Enum
from functools import cached_property
from typing import Any

import grpc_shapes
import payloads
import redis_rows
import redis_shapes
from exceptions import REFUSED
from fixtures import KEY, KEYSPACE, MISSING_KEY, STRING, Store, source
from grpc_shapes import Method
from harness.installation import Node
from harness.resp import Client
from redis_shapes import Repeat, Shape, put
from redis_trials import Trials
from sized_values import ALL_SMALL, Size, numbered
from traffic import channel

#: A valid TTL in seconds or milliseconds, and a Unix time in 2065.
FAR_FUTURE = 3_000_000_000
#: These counts cover a long collection.
LONG_COUNTS = dict(zip(redis_shapes.COUNTS, (b"2000000", b"-700000"), strict=True))
#: A row for any kind of value has its main calls on these.
MAIN_KINDS = ("string", "hash")
#: A call with a value is a main one if its row writes, or sends the value to clients.
SENDING = ("echo", "publish", "spublish")
#: A lock has no value. The operations inside the others are forms of their own rows.
SAME_ON_ALL_KINDS = ("grpc.lock", "grpc.batch", "grpc.txn", "grpc.pipeline")


class Slot(Enum):
    """An argument that a case fills in."""

    KEY = "<key>"
    MISSING_KEY = "<missing key>"
    VALUE = "<value>"
    PAYLOAD = "<payload of the value>"

    def __repr__(self) -> str:
        return self.value


KEY_SLOTS = {KEY: Slot.KEY, MISSING_KEY: Slot.MISSING_KEY}


@dataclass(frozen=True)
class Call:
    """One accepted request of a row."""

    row: str
    #: The kind of value that the keys hold.
    kind: str
    #: The words of a Redis command, or the fields of a gRPC request.
    template: tuple | dict
    #: Other calls of a row differ from a main one by an option, or by the kind of value.
    is_main: bool
    writes: bool = True
    port: str = "client"
    method: Method | None = None
    #: How a Redis command names many keys. The indexes count from its first argument.
    key_repeat: Repeat | None = None
    #: Whether the call uses the stored keys without naming them, as KEYS does.
    uses_all_keys: bool = False
    #: Whether the same call also runs on strings.
    is_generic: bool = False
    #: What discovery knows about the arguments of a Redis command.
    shape: Shape | None = None

    @cached_property
    def text(self) -> str:
        if self.method:
            return f"{self.method.descriptor.name} {self.template}"
        return " ".join(
            w.value if isinstance(w, Slot) else repr(w[:20])[2:-1] for w in self.template
        )

    @cached_property
    def has_value(self) -> bool:
        return self.has(Slot.VALUE, Slot.PAYLOAD)

    def has(self, *slots: Slot) -> bool:
        return any(slot.value in self.text for slot in slots)

    def with_long_counts(self) -> "Call":
        if self.method:
            return self
        return replace(self, template=tuple(LONG_COUNTS.get(one, one) for one in self.template))

    def filled(self, size: Size, key: int = 0, missing_key: int = 0) -> Any:
        """The request for the keys with these numbers."""

        def fill(part: Any) -> Any:
            match part:
                case bytes():
                    return part
                case Slot.KEY:
                    return numbered(key)
                case Slot.MISSING_KEY:
                    return numbered(missing_key, MISSING_KEY)
                case Slot.VALUE:
                    return size.value(key)
                case Slot.PAYLOAD:
                    return payloads.sealed(b"\0" + payloads.length(size.length) + size.value(key))
                case dict():
                    return {name: fill(one) for name, one in part.items()}
                case list() | tuple():
                    return [*map(fill, part)]
            return part

        return fill(self.template)


def discover(node: Node, is_selected: Callable[[str], bool]) -> dict[str, list[Call]]:
    """The calls of each row. A row has none if the server accepts no shape. Changes the node."""
    store = Store(node.address())
    store.load_code()
    store.load(ALL_SMALL)
    found = dict(redis_calls(node, store, is_selected)) | grpc_calls(node, store, is_selected)
    store.client.close()
    return {row: distinct(calls) for row, calls in found.items()}


def distinct(calls: list[Call]) -> list[Call]:
    """Drops duplicates. A call for any kind of value stays a main call only on `MAIN_KINDS`."""
    on_strings = {call.text for call in calls if call.kind == STRING.name}
    found: dict[tuple[str, str], Call] = {}
    for call in sorted(calls, key=lambda call: not call.is_main):
        if call.kind != STRING.name and call.text in on_strings:
            if not call.is_main or call.has_value:
                continue
            call = replace(call, is_main=call.kind in MAIN_KINDS, is_generic=True)
        found.setdefault((call.kind, call.text), call)
    return list(found.values())


def redis_calls(
    node: Node, store: Store, is_selected: Callable[[str], bool]
) -> Iterator[tuple[str, list[Call]]]:
    client = Client(node.address("redis-cluster"))
    rows, payload = redis_rows.rows(client), store.client.call("DUMP", source(STRING.name))
    special = list(redis_rows.special_values(client, payload))
    client.close()
    for row in rows:
        if not is_selected(row.name):
            continue
        discovery = redis_shapes.Discovery(Trials(node, store, row, is_spread=False), special)
        is_refused = row.name in REFUSED
        found = {KEYSPACE.name: [redis_shapes.refused(row)]} if is_refused else discovery.shapes()
        calls: list[Call] = []
        for kind, shapes in found.items():
            discovery.trials.kind = kind
            shapes = [completed(discovery, shape) for shape in shapes]
            # Without ALPHA, SORT refuses a large element.
            heaviest = max(shapes, key=lambda shape: (b"ALPHA" in shape.arguments, shape.effect))
            main = [heaviest, *storing(discovery, heaviest)]
            for shape in shapes + main[1:]:
                calls += calls_of(discovery.trials, shape, payload, shape in main)
        yield row.name, calls


def completed(discovery: redis_shapes.Discovery, shape: Shape) -> Shape:
    """Adds an element or a destination, where the shape does nothing without one."""
    row, arguments = discovery.row, shape.arguments
    if row.group in ("geo", "hyperloglog") and arguments == (KEY,):
        shape = discovery.shape((KEY, KEY), range(2))
    if row.writes and len(shape.keys) > 1 and MISSING_KEY not in shape.arguments:
        others = [discovery.widen(put(shape.arguments, at, MISSING_KEY)) for at in shape.keys[::-1]]
        shape = replace(shape, arguments=discovery.most_effective(others) or shape.arguments)
    return shape


def storing(discovery: redis_shapes.Discovery, shape: Shape) -> list[Shape]:
    """The shape with the option STORE, if it has one. Discovery skips options that add a key."""
    if b"STORE" not in discovery.keywords or not discovery.row.writes:
        return []
    plain = tuple(word for word in shape.arguments if not word.startswith(b"WITH"))
    with_store, with_other = ((*plain, word, MISSING_KEY) for word in (b"STORE", b"OTHER"))
    if discovery.accepted([with_store, with_other]) != [with_store]:
        return []
    return [Shape(with_store, is_option=True, keys=(*shape.keys, len(plain) + 1))]


def calls_of(trials: Trials, shape: Shape, payload: bytes, is_main: bool) -> Iterator[Call]:
    """The shape with its small arguments, and with a value in place of each text."""
    row, arguments = trials.row, with_times(trials.row.name, shape.arguments)
    for at in shape.keys:
        arguments = put(arguments, at, KEY_SLOTS.get(arguments[at], Slot.KEY))
    kind = STRING.name if trials.kind == KEYSPACE.name else trials.kind
    words = row.words + arguments
    call = Call(row.name, kind, words, is_main, row.writes, trials.port, shape=shape)
    repeats = (one for one in shape.repeats if Slot.KEY in (arguments[at] for at in one.spans[0]))
    yield replace(
        call,
        key_repeat=next(repeats, None),
        uses_all_keys=row.group == "generic" and not shape.keys,
    )
    slots = [(at, Slot.VALUE) for at in shape.texts if at in shape.own]
    slots += [(at, Slot.PAYLOAD) for at in shape.own if arguments[at] == payload]
    for at, slot in slots:
        is_kept = (row.writes or row.name in SENDING) and not shape.is_option and at == slots[-1][0]
        yield replace(call, template=row.words + put(arguments, at, slot), is_main=is_kept)


def with_times(row: str, arguments: tuple) -> tuple:
    """Makes TTLs long and timeouts short. Discovery prefers a TTL that deletes the key."""
    seconds, milliseconds = b"%d" % FAR_FUTURE, b"%d000" % FAR_FUTURE
    if re.fullmatch(r"h?p?expire(at)?|p?setex|restore.*", row):
        is_unix_ms = row.endswith("pexpireat") or b"ABSTTL" in arguments
        return put(arguments, 1, milliseconds if is_unix_ms else seconds)
    if re.match(r"b[lrz]m?(pop|move)", row):
        return put(arguments, 0 if row.endswith("mpop") else len(arguments) - 1, b"0.01")
    times = {
        b"EX": seconds,
        b"PX": seconds,
        b"EXAT": seconds,
        b"PXAT": milliseconds,
        b"BLOCK": b"1",
    }
    return tuple(
        times.get(word, one) for word, one in zip((b"", *arguments), arguments, strict=False)
    )


def grpc_calls(
    node: Node, store: Store, is_selected: Callable[[str], bool]
) -> dict[str, list[Call]]:
    methods = grpc_shapes.methods()
    selected = [method for method in methods if is_selected(method.name)]
    found: dict[str, list[Call]] = {method.name: [] for method in selected}
    with channel(node.endpoint()) as on:
        discovery = grpc_shapes.Discovery(on, store)
        accepted = list(discovery.all(methods, selected))
    refused = [(KEYSPACE, one, [discovery.refused(one)]) for one in selected if one.name in REFUSED]
    for kind, method, shapes in accepted + refused:
        if kind in (STRING, KEYSPACE) or method.name not in SAME_ON_ALL_KINDS:
            name = STRING.name if kind is KEYSPACE else kind.name
            found[method.name] += calls_of_method(method, name, shapes)
    return found


def calls_of_method(method: Method, kind: str, shapes: list[dict]) -> Iterator[Call]:
    """The main shapes have the largest response, for each choice of a `oneof`."""
    has_choices = method.name not in SAME_ON_ALL_KINDS
    oneofs = [one for one in method.request.oneofs if has_choices and len(one.fields) > 1]
    choices, seen = {field.name for one in oneofs for field in one.fields}, set()
    for shape in shapes:
        # A transaction that returns many previous values is refused before it writes them.
        choice = frozenset(name for name in shape if name in choices or name.startswith("return_"))
        is_main = choice not in seen and "'end'" not in str(shape)
        seen |= {choice} if is_main else set()
        call = Call(method.name, kind, with_slots(shape, False), is_main, method=method)
        yield replace(call, uses_all_keys="prefix" in call.text or method.name == "grpc.backup")
        if is_main:
            # An empty value is accepted, so the shape may have none.
            value = {"value": KEY} if "value" in method.request.fields_by_name else {}
            yield replace(call, template=with_slots(shape | value, True))


def with_slots(part: Any, has_value: bool, field: str = "") -> Any:
    if isinstance(part, dict):
        return {name: with_slots(one, has_value, name) for name, one in part.items()}
    if isinstance(part, list):
        return [with_slots(one, has_value, field) for one in part]
    if not isinstance(part, bytes):
        return part
    slots = {"key": KEY_SLOTS[part], "from": KEY_SLOTS[part], "to": Slot.MISSING_KEY}
    return Slot.VALUE if has_value and field in ("value", "rank") else slots.get(field, part)
