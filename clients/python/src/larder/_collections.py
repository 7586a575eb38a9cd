"""Operations on hashes, lists, sets and sorted sets.

The methods only build operations, which `execute`, `batch` and `txn` send. A missing key is an
empty collection. Indexes and ranks count from 0, -1 is the last one, and ranges include both ends.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, TypeVar

from ._values import Data, Duration, encode, ttl_ms
from .errors import LarderError
from .operations import Returning
from .v1 import cache_pb2 as pb

T = TypeVar("T")
Scored = list[tuple[bytes, float]]


@dataclass(frozen=True)
class _Prepared(Returning[T]):
    key: Data
    message: Any
    convert: Callable[[Any], T]

    def request(self, keyspace: str) -> Any:
        request = type(self.message)(key=encode(self.key), keyspace=keyspace)
        request.MergeFrom(self.message)
        return request

    def result(self, response: Any) -> T:
        return self.convert(response)


@dataclass(frozen=True)
class _Collection:
    key: Data
    _type: ClassVar[Any]

    def count(self) -> Returning[int]:
        """The number of fields, elements or members."""
        return self._look(_number, part=_indexes(0, -1), count_only=True)

    def _edit(self, convert: Callable[[Any], T], **edit: Any) -> Returning[T]:
        return _Prepared(self.key, pb.EditRequest(type=self._type, **edit), convert)

    def _look(self, convert: Callable[[Any], T], **look: Any) -> Returning[T]:
        return _Prepared(self.key, pb.LookRequest(type=self._type, **look), convert)

    def _take(self, convert: Callable[[Any], T], count: int, **take: Any) -> Returning[T]:
        # On the wire, 0 means 1.
        if count < 1:
            raise ValueError(f"the count is {count}; take 1 or more")
        return _Prepared(self.key, pb.TakeRequest(type=self._type, count=count, **take), convert)

    def _replace(self, elements: pb.ElementList, ttl: Duration | None) -> Returning[int]:
        value = pb.Elements(type=self._type, elements=elements.elements)
        return _Prepared(self.key, pb.SetRequest(elements=value, ttl_ms=ttl_ms(ttl)), _version)


class HashKey(_Collection):
    """Builds operations on a hash."""

    _type = pb.ELEMENTS_TYPE_HASH

    def set(self, fields: Mapping[Any, Data], *, ttl: Duration | None = None) -> Returning[int]:
        """Sets fields, which expire after `ttl`. The result is the number of new fields."""
        field_ttl = ttl_ms(ttl)
        # On the wire, 0 means "no TTL".
        if field_ttl is not None and field_ttl < 1:
            raise ValueError(f"the TTL is {ttl}; give one above 0, or None")
        elements = [
            pb.Element(name=encode(name), value=encode(value), score=field_ttl)
            for name, value in fields.items()
        ]
        return self._edit(_number, add=pb.ElementList(elements=elements))

    def remove(self, *names: Data) -> Returning[int]:
        """The result is the number of fields that existed."""
        return self._edit(_number, remove=_elements(names))

    def get_all(self) -> Returning[dict[bytes, bytes]]:
        """All fields. A hash above 1 MiB fails with HASH_TOO_LARGE, and needs a scan."""
        return _Prepared(self.key, pb.GetRequest(), _fields)

    def replace(self, fields: Mapping[Any, Data], *, ttl: Duration | None = None) -> Returning[int]:
        """Replaces the key and its TTL. The result is the new version."""
        pairs = [pb.HashField(name=encode(name), value=encode(fields[name])) for name in fields]
        request = pb.SetRequest(hash=pb.Hash(fields=pairs), ttl_ms=ttl_ms(ttl))
        return _Prepared(self.key, request, _version)


class ListKey(_Collection):
    """Builds operations on a list."""

    _type = pb.ELEMENTS_TYPE_LIST

    def push(self, *values: Data) -> Returning[int]:
        """Appends to the end. The result is the new length."""
        return self._edit(_number, add=_elements(values))

    def push_first(self, *values: Data) -> Returning[int]:
        """Inserts at the start, one value after another. The result is the new length."""
        return self._edit(_number, add_first=_elements(values))

    def take(self, count: int = 1, *, last: bool = False) -> Returning[list[bytes]]:
        """Removes and returns up to `count` elements from the start, or from the end."""
        return self._take(_values, count, last=last)

    def take_into(self, other: "ListKey", *, last: bool = False) -> Returning[bytes | None]:
        """Moves one element to the end of another list, and returns it."""
        # On the wire, an empty key would drop the element.
        if not other.key:
            raise ValueError("the key of the other list is empty; give it 1 to 4,096 bytes")
        return self._take(_first_value, 1, last=last, to=encode(other.key))

    def range(self, first: int = 0, last: int = -1) -> Returning[list[bytes]]:
        return self._look(_values, part=_indexes(first, last))

    def trim(self, first: int, last: int) -> Returning[int]:
        """Keeps only this range. The result is the number of removed elements."""
        return self._edit(_number, keep=pb.Places(first=first, last=last))

    def replace(self, values: Iterable[Data], *, ttl: Duration | None = None) -> Returning[int]:
        """Replaces the key and its TTL. The result is the new version."""
        return self._replace(_elements(values), ttl)


class SetKey(_Collection):
    """Builds operations on a set."""

    _type = pb.ELEMENTS_TYPE_SET

    def add(self, *members: Data) -> Returning[int]:
        """The result is the number of new members."""
        return self._edit(_number, add=_elements(members))

    def remove(self, *members: Data) -> Returning[int]:
        """The result is the number of members that existed."""
        return self._edit(_number, remove=_elements(members))

    def take(self, count: int = 1) -> Returning[list[bytes]]:
        """Removes and returns up to `count` random members."""
        return self._take(_values, count)

    def contains(self, member: Data) -> Returning[bool]:
        return self._look(lambda response: bool(response.elements), members=_elements([member]))

    def members(self) -> Returning[set[bytes]]:
        return self._look(lambda response: set(_values(response)), part=_indexes(0, -1))

    def replace(self, members: Iterable[Data], *, ttl: Duration | None = None) -> Returning[int]:
        """Replaces the key and its TTL. The result is the new version."""
        return self._replace(_elements(members), ttl)


class SortedSetKey(_Collection):
    """Builds operations on a sorted set. Members come as pairs with their scores."""

    _type = pb.ELEMENTS_TYPE_SORTED_SET

    def add(self, scores: Mapping[Any, float]) -> Returning[int]:
        """Adds members, or sets their scores. The result is the number of new members."""
        return self._edit(_number, add=_scored_elements(scores))

    def increment(self, member: Data, delta: float = 1) -> Returning[float]:
        """The result is the new score."""
        element = pb.Element(value=encode(member), score=delta)
        return self._edit(lambda response: _scored(response)[0][1], add_score=element)

    def remove(self, *members: Data) -> Returning[int]:
        """The result is the number of members that existed."""
        return self._edit(_number, remove=_elements(members))

    def remove_range(self, first: int, last: int) -> Returning[int]:
        """Removes by rank. The result is the number of removed members."""
        return self._edit(_number, remove_part=_indexes(first, last))

    def remove_by_score(self, lowest: float, highest: float) -> Returning[int]:
        """The result is the number of removed members."""
        return self._edit(_number, remove_part=_scores(lowest, highest))

    def take(self, count: int = 1, *, last: bool = False) -> Returning[Scored]:
        """Removes and returns up to `count` members with the lowest scores, or the highest."""
        return self._take(_scored, count, last=last)

    def score(self, member: Data) -> Returning[float | None]:
        return self._look(_first_score, members=_elements([member]))

    def rank(self, member: Data, *, reverse: bool = False) -> Returning[int | None]:
        return self._look(_optional_number, rank=encode(member), reverse=reverse)

    def range(self, first: int = 0, last: int = -1, *, reverse: bool = False) -> Returning[Scored]:
        """By rank. With `reverse`, rank 0 has the highest score."""
        return self._look(_scored, part=_indexes(first, last), reverse=reverse)

    def range_by_score(
        self,
        lowest: float = -math.inf,
        highest: float = math.inf,
        *,
        reverse: bool = False,
        limit: int = 0,
    ) -> Returning[Scored]:
        """A limit of 0 means all."""
        return self._look(_scored, part=_scores(lowest, highest), reverse=reverse, limit=limit)

    def count_by_score(self, lowest: float, highest: float) -> Returning[int]:
        return self._look(_number, part=_scores(lowest, highest), count_only=True)

    def replace(
        self, scores: Mapping[Any, float], *, ttl: Duration | None = None
    ) -> Returning[int]:
        """Replaces the key and its TTL. The result is the new version."""
        return self._replace(_scored_elements(scores), ttl)


def _elements(values: Iterable[Data]) -> pb.ElementList:
    if isinstance(values, str | bytes):
        raise TypeError("pass a list of elements, not one str or bytes")
    return pb.ElementList(elements=[pb.Element(value=encode(value)) for value in values])


def _scored_elements(scores: Mapping[Any, float]) -> pb.ElementList:
    elements = [pb.Element(value=encode(member), score=score) for member, score in scores.items()]
    return pb.ElementList(elements=elements)


def _indexes(first: int, last: int) -> pb.Part:
    return pb.Part(places=pb.Places(first=first, last=last))


def _scores(lowest: float, highest: float) -> pb.Part:
    return pb.Part(scores=pb.Scores(lowest=lowest, highest=highest))


def _version(response: pb.SetResponse) -> int:
    return int(response.version)


def _number(response: pb.ElementsResponse) -> int:
    return int(response.number)


def _optional_number(response: pb.ElementsResponse) -> int | None:
    return response.number if response.HasField("number") else None


def _values(response: pb.ElementsResponse) -> list[bytes]:
    return [element.value for element in response.elements]


def _first_value(response: pb.ElementsResponse) -> bytes | None:
    return response.elements[0].value if response.elements else None


def _scored(response: pb.ElementsResponse) -> Scored:
    return [(element.value, element.score) for element in response.elements]


def _first_score(response: pb.ElementsResponse) -> float | None:
    return response.elements[0].score if response.elements else None


def _fields(response: pb.GetResponse) -> dict[bytes, bytes]:
    if response.found and not response.HasField("hash"):
        message = "the key holds a string; read it with get"
        raise LarderError(message, "WRONG_TYPE", "FAILED_PRECONDITION")
    return {field.name: field.value for field in response.hash.fields}
