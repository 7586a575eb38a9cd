"""The operations of batches and transactions, their compares, and their results."""

from dataclasses import KW_ONLY, dataclass
from typing import Any, Generic, Literal, Self, TypeVar

from ._values import Data as Data
from ._values import Duration as Duration
from ._values import encode as encode
from ._values import milliseconds as milliseconds
from ._values import seconds as seconds
from ._values import ttl_ms
from .errors import LarderError
from .v1 import cache_pb2 as pb

T_co = TypeVar("T_co", covariant=True)
Relation = Literal["==", "!=", "<", ">"]
Result = Any
"""What `execute` returns for the operation."""
EntryType = Literal["string", "hash", "list", "set", "sorted_set", "stream", "collection"]

_RELATIONS = {
    "==": pb.RELATION_EQUAL,
    "!=": pb.RELATION_NOT_EQUAL,
    "<": pb.RELATION_LESS,
    ">": pb.RELATION_GREATER,
}
_ENTRY_TYPES: dict[int, EntryType] = {
    pb.ELEMENTS_TYPE_HASH: "hash",
    pb.ELEMENTS_TYPE_LIST: "list",
    pb.ELEMENTS_TYPE_SET: "set",
    pb.ELEMENTS_TYPE_SORTED_SET: "sorted_set",
    pb.ELEMENTS_TYPE_STREAM: "stream",
}


def _version(if_version: int | None) -> int:
    # On the wire, 0 means "any version", and the write would have no condition.
    if if_version is not None and if_version < 1:
        raise ValueError(f"if_version is {if_version}, but versions begin at 1")
    return if_version or 0


class Operation:
    """An operation for `execute`, `batch` and `txn`."""

    key: Data

    def request(self, keyspace: str) -> Any:
        raise NotImplementedError

    def result(self, response: Any) -> Result:
        raise NotImplementedError


class Returning(Operation, Generic[T_co]):
    """An operation whose result has the given type."""


@dataclass(frozen=True)
class Get(Returning[bytes | None]):
    key: Data

    def request(self, keyspace: str) -> pb.GetRequest:
        return pb.GetRequest(key=encode(self.key), keyspace=keyspace)

    def result(self, response: pb.GetResponse) -> bytes | None:
        return value_of(response)


@dataclass(frozen=True)
class Set(Returning[int]):
    key: Data
    value: Data
    _: KW_ONLY
    ttl: Duration | None = None
    keep_ttl: bool = False
    if_absent: bool = False
    if_present: bool = False
    if_version: int | None = None

    def request(self, keyspace: str) -> pb.SetRequest:
        request = pb.SetRequest(
            key=encode(self.key),
            value=encode(self.value),
            keyspace=keyspace,
            ttl_ms=ttl_ms(self.ttl),
            keep_ttl=self.keep_ttl,
        )
        if self.if_absent + self.if_present + (self.if_version is not None) > 1:
            raise ValueError("give only one of if_absent, if_present and if_version")
        if self.if_absent:
            request.condition.if_absent = True
        elif self.if_present:
            request.condition.if_present = True
        elif version := _version(self.if_version):
            request.condition.if_version = version
        return request

    def result(self, response: pb.SetResponse) -> int:
        return int(response.version)


@dataclass(frozen=True)
class Delete(Returning[bool]):
    key: Data
    _: KW_ONLY
    if_version: int | None = None

    def request(self, keyspace: str) -> pb.DeleteRequest:
        version = _version(self.if_version)
        return pb.DeleteRequest(key=encode(self.key), keyspace=keyspace, if_version=version)

    def result(self, response: pb.DeleteResponse) -> bool:
        return bool(response.deleted)


@dataclass(frozen=True)
class Increment(Returning[int]):
    key: Data
    delta: int = 1
    _: KW_ONLY
    ttl: Duration | None = None

    def request(self, keyspace: str) -> pb.IncrementRequest:
        key, ttl = encode(self.key), ttl_ms(self.ttl)
        return pb.IncrementRequest(key=key, keyspace=keyspace, delta=self.delta, ttl_ms=ttl)

    def result(self, response: pb.IncrementResponse) -> int:
        return int(response.value)


@dataclass(frozen=True)
class Touch(Returning[bool]):
    """Sets the TTL, or removes it with None. `extend` adds to the TTL that the key has."""

    key: Data
    ttl: Duration | None
    _: KW_ONLY
    extend: bool = False

    def request(self, keyspace: str) -> pb.TouchRequest:
        request = pb.TouchRequest(key=encode(self.key), keyspace=keyspace)
        if self.ttl is None and self.extend:
            raise ValueError("extend=True needs a duration; ttl=None alone removes the TTL")
        if self.ttl is None:
            request.remove = True
        elif self.extend:
            request.extend_ms = milliseconds(self.ttl)
        else:
            request.set_ttl_ms = ttl_ms(self.ttl) or 0
        return request

    def result(self, response: pb.TouchResponse) -> bool:
        return bool(response.found)


@dataclass(frozen=True)
class GetAndTouch(Returning[bytes | None]):
    """Like `Touch`, and returns the value."""

    key: Data
    ttl: Duration | None
    _: KW_ONLY
    extend: bool = False

    def request(self, keyspace: str) -> pb.TouchRequest:
        request = Touch(self.key, self.ttl, extend=self.extend).request(keyspace)
        request.return_value = True
        return request

    def result(self, response: pb.TouchResponse) -> bytes | None:
        return response.value if response.found else None


@dataclass(frozen=True)
class Move(Returning[bool]):
    """Gives the value and the TTL of a key to another key. The result is whether `key` existed."""

    key: Data
    to: Data
    _: KW_ONLY
    copy: bool = False

    def request(self, keyspace: str) -> pb.MoveRequest:
        source: dict[str, Any] = {"from": encode(self.key)}
        return pb.MoveRequest(to=encode(self.to), keyspace=keyspace, copy=self.copy, **source)

    def result(self, response: pb.ElementsResponse) -> bool:
        return bool(response.number)


@dataclass(frozen=True)
class Compare:
    """A condition of a transaction. `Lock.is_mine` gives one more kind."""

    message: pb.Compare
    # The keyspace of a lock.
    keyspace: str | None = None

    def message_for(self, keyspace: str) -> pb.Compare:
        own, other = self.keyspace or "default", keyspace or "default"
        if self.keyspace is not None and own != other:
            raise ValueError(
                f"the lock {self.message.key!r} is in the keyspace {own!r}, and the transaction in "
                f"{other!r}; take the lock in the keyspace of the transaction"
            )
        return self.message

    @classmethod
    def exists(cls, key: Data) -> Self:
        return cls(pb.Compare(key=encode(key), exists=True))

    @classmethod
    def absent(cls, key: Data) -> Self:
        return cls(pb.Compare(key=encode(key), exists=False))

    @classmethod
    def value(cls, key: Data, relation: Relation, value: Data) -> Self:
        """Compares byte by byte. Every comparison with a missing key fails."""
        return cls(pb.Compare(key=encode(key), value=encode(value), relation=_relation(relation)))

    @classmethod
    def version(cls, key: Data, relation: Relation, version: int) -> Self:
        """A missing key has version 0."""
        return cls(pb.Compare(key=encode(key), version=version, relation=_relation(relation)))


@dataclass(frozen=True)
class TxnResult:
    """True if all compares held. `results` belong to the branch that was applied."""

    succeeded: bool
    results: list[Result]

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True)
class Entry:
    """A key with its value. `ttl` is in seconds.

    Only a `string` has a `value`. A hash has `fields`, and the other types have `elements`, with
    `scores` for a sorted set. A watch reports no elements, and only the type `collection`.
    """

    key: bytes
    value: bytes
    version: int
    ttl: float | None = None
    fields: dict[bytes, bytes] | None = None
    type: EntryType = "string"
    elements: list[bytes] | None = None
    scores: list[float] | None = None


def entry_of(key: bytes, found: pb.Entry | pb.GetResponse) -> Entry:
    version, ttl = found.version, found.ttl_ms / 1000 if found.HasField("ttl_ms") else None
    if found.HasField("hash"):
        return Entry(key, b"", version, ttl, {f.name: f.value for f in found.hash.fields}, "hash")
    if not (isinstance(found, pb.Entry) and found.HasField("elements")):
        return Entry(key, found.value, version, ttl)
    kind = _ENTRY_TYPES.get(found.elements.type, "collection")
    elements = found.elements.elements
    if kind == "hash":
        return Entry(key, b"", version, ttl, {one.name: one.value for one in elements}, kind)
    scores = [one.score for one in elements] if kind == "sorted_set" else None
    return Entry(key, b"", version, ttl, None, kind, [one.value for one in elements], scores)


def _relation(relation: Relation) -> "pb.Relation":
    if relation not in _RELATIONS:
        raise ValueError(f"the relation is {relation!r}; write one of {', '.join(_RELATIONS)}")
    return _RELATIONS[relation]


def value_of(response: pb.GetResponse) -> bytes | None:
    if value := response.value:
        return value
    if response.HasField("hash"):
        message = "the key holds a hash; read it with get_entry or HashKey.get_all"
        raise LarderError(message, "WRONG_TYPE", "FAILED_PRECONDITION")
    return b"" if response.found else None


def method_of(request: Any) -> str:
    """The name of the RPC that takes the request."""
    return str(request.DESCRIPTOR.name.removesuffix("Request"))


def operation_message(operation: Operation, keyspace: str) -> pb.BatchOperation:
    if not isinstance(operation, Operation):
        raise TypeError(f"{operation!r} is no operation; pass one such as larder.Get(key)")
    request = operation.request(keyspace)
    return pb.BatchOperation(**{method_of(request).lower(): request})


def is_read(message: pb.BatchOperation) -> bool:
    return message.WhichOneof("operation") in ("get", "look")


def result_in(operation: Operation, result: pb.BatchResult) -> Result:
    """A value of the wrong type gives its error. Raising it would hide that writes were applied."""
    try:
        return operation.result(getattr(result, result.WhichOneof("result")))
    except LarderError as error:
        return error
