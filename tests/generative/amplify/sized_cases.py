"""The sized cases: each call in each size and form, and its requests. Nothing here uses a node."""

import hashlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property

import grpc_shapes
from exceptions import REFUSED
from sized_calls import FAR_FUTURE, Call, Slot
from sized_values import (
    CREATE_LONG,
    LARGEST,
    LONG,
    MEDIUM,
    NUMEROUS,
    SIZES,
    SMALL,
    Size,
    numbered,
)

TIMES, CLIENTS = 1000, 64
#: The write beside a call. It has more bytes than a full node has free, so it evicts.
OTHER_KEY, OTHER_VALUE = b"other", b"1" * 8000
#: These rows only change the TTL of a key or a field, which copies nothing.
ONLY_TTL = re.compile(r"h?p?expire(at)?|h?persist|grpc\.touch")
METHODS = {method.descriptor.name: method for method in grpc_shapes.methods()}
#: The field of a Txn's operation for each type of request.
OPERATIONS = {
    field.message_type.name: field.name
    for field in METHODS["Txn"].request.fields_by_name["then"].message_type.fields
}
#: ARGV has the number of calls, that of the keys, the value of the other write, and the command.
LOOP = """
local replies = {}
for i = 0, ARGV[1] - 1 do
    local command, key = {unpack(ARGV, 4)}, i % ARGV[2]
    for at, word in ipairs(command) do
        if word == '<key>' then command[at] = key == 0 and '1' or '1:' .. key end
        if word == '<missing key>' then command[at] = i == 0 and '2' or '2:' .. i end
    end
    replies[i + 1] = redis.pcall(unpack(command))
end
redis.call('SET', KEYS[1], ARGV[3])
return replies
"""


@dataclass(frozen=True)
class Form:
    """How a call is sent."""

    #: What holds the calls: `transaction`, `script`, `batch`, `pipeline`, or one `command`.
    container: str | None = None
    #: Whether the calls use all stored keys, or only the first.
    on_all_keys: bool = False
    beside_write: bool = False
    #: Each of several clients makes the call once.
    clients: int = 1


ALONE = Form()
ONE_KEY = Form("transaction")
ALL_KEYS = Form("transaction", on_all_keys=True)
ALL_KEYS_AND_WRITE = Form("transaction", on_all_keys=True, beside_write=True)
CROWD = Form(on_all_keys=True, clients=CLIENTS)
CROWD_AND_WRITE = Form("transaction", beside_write=True, clients=CLIENTS)
FORMS = (
    ALONE,
    ONE_KEY,
    Form("transaction", beside_write=True),
    Form("script", beside_write=True),
    CROWD_AND_WRITE,
    CROWD,
    ALL_KEYS,
    ALL_KEYS_AND_WRITE,
    Form("script", on_all_keys=True, beside_write=True),
    Form("command", on_all_keys=True),
    Form("batch", on_all_keys=True),
    Form("pipeline", on_all_keys=True),
)


@dataclass(frozen=True)
class SizedCase:
    call: Call
    size: Size
    form: Form

    @cached_property
    def times(self) -> int:
        """How often each client makes the call."""
        if not self.form.container or self.form.clients > 1:
            return 1
        times = self.size.keys if self.form.on_all_keys else TIMES
        # More would be refused unread. A script gets the value only once.
        if self.call.has_value and self.form.container != "script":
            is_limited = self.call.method and self.size.length <= 1 << 20
            most = 4_000_000 if is_limited else 2 * self.size.value_bytes
            return min(times, most // (self.size.length + 100))
        return times

    @cached_property
    def keys(self) -> int:
        """How many of the stored keys the case names."""
        return min(self.size.keys, self.times * self.form.clients) if self.form.on_all_keys else 1

    @cached_property
    def text(self) -> str:
        form = self.form
        parts = [
            self.call.text,
            form.container and f"{self.times} in one {form.container}",
            form.beside_write and "beside a write",
            form.clients > 1 and f"{form.clients} clients",
            f"{self.keys} x {self.size.name} {self.call.kind}",
        ]
        return "; ".join(filter(None, parts))

    @property
    def rank(self) -> int:
        """A hash for samples, so that a new row does not change the selection for other rows."""
        return int.from_bytes(hashlib.sha256(self.text.encode()).digest()[:4])

    @property
    def is_useful(self) -> bool:
        """Whether the call has this form, and the case shows more than another one."""
        call, form = self.call, self.form
        if self.size.is_long:
            # These replace the collection, whose repair takes seconds.
            if call.is_generic and call.writes and not (call.is_main and self.size is LONG):
                return False
            is_on_elements = call.kind in CREATE_LONG and call.has(Slot.KEY)
            return is_on_elements and form == ALONE and not call.has_value
        if self.size is NUMEROUS:
            is_plain = call.kind == "string" and not call.has_value
            if form != ALL_KEYS or not is_plain:
                return False
        if form == ALONE:
            return True
        # The repair of large keys is slow. The same form beside another write shows as much.
        if call.writes and not call.has_value and self.size in (MEDIUM, LARGEST):
            if form in (ONE_KEY, ALL_KEYS):
                return False
        if call.has_value:
            # The small size equals the call without a value. Two large values fill a transaction.
            if self.size is SMALL or form in (ONE_KEY, ALL_KEYS, CROWD_AND_WRITE):
                return False
            if form.container and not form.on_all_keys and call.has(Slot.KEY):
                return False
        elif self.size is not SMALL and not (call.has(Slot.KEY) or call.uses_all_keys):
            return False
        if not form.container:
            return True
        if form.on_all_keys and not call.has(Slot.KEY):
            return False
        if call.method:
            is_operation = call.method.request.name in OPERATIONS
            return is_operation and form.container in ("transaction", "batch", "pipeline")
        if form.container == "command":
            return call.key_repeat is not None
        return form.container in ("transaction", "script")

    @property
    def must_succeed(self) -> bool:
        """Whether an error is a failure. Other cases may exceed a limit."""
        call = self.call
        if call.has(Slot.VALUE) or call.row in REFUSED:
            return False
        if ONLY_TTL.fullmatch(call.row) and "return_value" not in call.text:
            return True
        # Otherwise all cases of the call could be refused, and show nothing.
        return self.size is SMALL and self.form == ALONE and call.has(Slot.KEY, Slot.MISSING_KEY)

    def setup(self) -> list[list]:
        """The commands that give the keys a TTL, if the call needs one to have an effect."""
        if not re.search(r"PERSIST|EXPIRE.* (XX|GT)|Touch .*(remove|extend)", self.call.text):
            return []
        keys, ttl = map(numbered, range(self.keys)), FAR_FUTURE // 10_000
        if "FIELDS" in self.call.text:
            return [["HEXPIRE", key, ttl, "FIELDS", 1, 1] for key in keys]
        return [["EXPIRE", key, ttl] for key in keys]

    def calls(self, client: int) -> list:
        numbers = range(client, client + self.times)
        return [self.call.filled(self.size, number % self.keys, number) for number in numbers]

    def commands(self, client: int = 0) -> list[list]:
        """What a Redis client sends."""
        call = self.call
        if self.form.container == "script":
            pairs = zip(call.template, call.filled(self.size), strict=True)
            words = [s.value if s in (Slot.KEY, Slot.MISSING_KEY) else word for s, word in pairs]
            return [["EVAL", LOOP, 1, OTHER_KEY, self.times, self.keys, OTHER_VALUE, *words]]
        if self.form.container == "command":
            words = call.key_repeat.apply(call.template[1:], self.times)
            keys = (numbered(number % self.keys) for number in range(len(words)))
            words = [next(keys) if word is Slot.KEY else word for word in words]
            return [replace(call, template=(call.template[0], *words)).filled(self.size)]
        if self.form.container == "transaction":
            write = [["SET", OTHER_KEY, OTHER_VALUE]] * self.form.beside_write
            return [["MULTI"], *self.calls(client), *write, ["EXEC"]]
        return self.calls(client)

    def messages(self, client: int = 0) -> tuple[grpc_shapes.Method, list[dict]]:
        """The method that a gRPC client calls, and its requests."""
        method, requests = self.call.method, self.calls(client)
        if not self.form.container:
            return method, requests
        operations = [{OPERATIONS[method.request.name]: request} for request in requests]
        operations += [{"set": {"key": OTHER_KEY, "value": OTHER_VALUE}}] * self.form.beside_write
        return {
            "transaction": (METHODS["Txn"], [{"then": operations}]),
            "batch": (METHODS["Batch"], [{"operations": operations}]),
            "pipeline": (
                METHODS["Pipeline"],
                [one | {"id": n} for n, one in enumerate(operations)],
            ),
        }[self.form.container]


def cases(call: Call) -> Iterator[SizedCase]:
    """A main call has every form in every size. Others run alone, and in one more medium case."""
    calls = {size: call.with_long_counts() if size.is_long else call for size in SIZES}
    every = (SizedCase(calls[size], size, form) for size in SIZES for form in FORMS)
    possible = [case for case in every if case.is_useful]
    heavy = (case for case in possible if case.form != ALONE and case.size is MEDIUM)
    chosen = min(heavy, key=lambda case: case.rank, default=None)
    return (case for case in possible if call.is_main or case.form == ALONE or case is chosen)
