"""The operations of batches and transactions, their compares, and their results."""

import math
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from typing import Any, Literal, Self

from .errors import LarderError
from .v1 import cache_pb2 as pb

Data = bytes | str
"""A key or a value. Text is stored as UTF-8."""
Duration = float | timedelta
"""A number counts seconds."""
Relation = Literal["==", "!=", "<", ">"]
Result = bytes | int | bool | None
"""What the client's method with the operation's name returns."""

_RELATIONS = {
    "==": pb.RELATION_EQUAL,
    "!=": pb.RELATION_NOT_EQUAL,
    "<": pb.RELATION_LESS,
    ">": pb.RELATION_GREATER,
}


def encode(data: Data) -> bytes:
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    # protobuf would take None as an empty value.
    raise TypeError(f"a key or a value is bytes or str, not {type(data).__name__}")


def seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def milliseconds(duration: Duration) -> int:
    return math.ceil(seconds(duration) * 1000)


def _ttl_ms(ttl: Duration | None) -> int | None:
    return None if ttl is None else milliseconds(ttl)


def _version(if_version: int | None) -> int:
    # On the wire, 0 means "any version", and the write would have no condition.
    if if_version is not None and if_version < 1:
        raise ValueError(f"if_version is {if_version}, but versions begin at 1")
    return if_version or 0


@dataclass(frozen=True)
class Get:
    key: Data

    def request(self, keyspace: str) -> pb.GetRequest:
        return pb.GetRequest(key=encode(self.key), keyspace=keyspace)


@dataclass(frozen=True)
class Set:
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
            ttl_ms=_ttl_ms(self.ttl),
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


@dataclass(frozen=True)
class Delete:
    key: Data
    _: KW_ONLY
    if_version: int | None = None

    def request(self, keyspace: str) -> pb.DeleteRequest:
        version = _version(self.if_version)
        return pb.DeleteRequest(key=encode(self.key), keyspace=keyspace, if_version=version)


@dataclass(frozen=True)
class Increment:
    key: Data
    delta: int = 1
    _: KW_ONLY
    ttl: Duration | None = None

    def request(self, keyspace: str) -> pb.IncrementRequest:
        key, ttl_ms = encode(self.key), _ttl_ms(self.ttl)
        return pb.IncrementRequest(key=key, keyspace=keyspace, delta=self.delta, ttl_ms=ttl_ms)


Operation = Get | Set | Delete | Increment


@dataclass(frozen=True)
class Compare:
    """A condition of a transaction. `Lock.is_mine` gives one more kind."""

    message: pb.Compare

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
    """A key with its value. `ttl` is in seconds. A hash has `fields` instead of a value."""

    key: bytes
    value: bytes
    version: int
    ttl: float | None = None
    fields: dict[bytes, bytes] | None = None


def entry_of(key: bytes, found: pb.Entry | pb.GetResponse) -> Entry:
    ttl = found.ttl_ms / 1000 if found.HasField("ttl_ms") else None
    fields = {f.name: f.value for f in found.hash.fields} if found.HasField("hash") else None
    return Entry(key, found.value, found.version, ttl, fields)


def _relation(relation: Relation) -> "pb.Relation":
    if relation not in _RELATIONS:
        raise ValueError(f"the relation is {relation!r}; write one of {', '.join(_RELATIONS)}")
    return _RELATIONS[relation]


def value_of(response: pb.GetResponse) -> bytes | None:
    if value := response.value:
        return value
    if response.HasField("hash"):
        message = "the key holds a hash; read it with get_entry"
        raise LarderError(message, "WRONG_TYPE", "FAILED_PRECONDITION")
    return b"" if response.found else None


def operation_message(operation: Operation, keyspace: str) -> pb.BatchOperation:
    request: Any = operation.request(keyspace)
    return pb.BatchOperation(**{request.DESCRIPTOR.name.removesuffix("Request").lower(): request})


def result_of(result: pb.BatchResult) -> Result:
    """A Get of a hash gives an empty value. An error would hide that writes were applied."""
    match result.WhichOneof("result"):
        case "get":
            return result.get.value if result.get.found else None
        case "set":
            return result.set.version
        case "delete":
            return result.delete.deleted
        case _:
            return result.increment.value
