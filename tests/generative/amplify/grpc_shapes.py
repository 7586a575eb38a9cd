"""Discovers the requests that each gRPC method accepts, from the descriptors of the API.

A shape is a dictionary of fields. The search starts with the key `1`, and sets one field after
another while the error changes. A field whose type is the request of another method gets the shapes
of that method.
"""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass

import grpc
from exceptions import REFUSED
from fixtures import KEY, KEYSPACE, KINDS, MISSING_KEY, STRING, Kind, Store
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor, MethodDescriptor
from redis_rows import ROOT
from traffic import start_call

#: A count that covers the large fixtures, and a time that limits accept.
LARGE_NUMBER = 1_000_000
SEARCH_DEPTH, SEARCH_WIDTH = 3, 8
#: A call that neither replies nor fails in this time waits for something, so it was accepted.
PATIENCE_SECONDS = 0.3
WRONG_TYPE = "the key has another type of value"


@dataclass(frozen=True)
class Method:
    descriptor: MethodDescriptor

    @property
    def name(self) -> str:
        return f"grpc.{self.descriptor.name.lower()}"

    @property
    def path(self) -> str:
        return f"/{self.descriptor.containing_service.full_name}/{self.descriptor.name}"

    @property
    def request(self) -> Descriptor:
        return self.descriptor.input_type

    def encode(self, shape: dict) -> bytes:
        return message_factory.GetMessageClass(self.request)(**shape).SerializeToString()


def methods() -> list[Method]:
    data = (ROOT / "proto/generated/larder.v1.descriptors.bin").read_bytes()
    pool, found = descriptor_pool.DescriptorPool(), []
    for file in descriptor_pb2.FileDescriptorSet.FromString(data).file:
        pool.Add(file)
        for service in pool.FindFileByName(file.name).services_by_name.values():
            found += map(Method, service.methods)
    return found


def messages_in(message: Descriptor) -> Iterator[Descriptor]:
    """The message, and all that it can contain."""
    yield message
    for field in message.fields:
        if field.message_type:
            yield from messages_in(field.message_type)


def has_key(message: Descriptor) -> bool:
    return any(f.type == f.TYPE_BYTES for one in messages_in(message) for f in one.fields)


def with_field(shape: dict, field: FieldDescriptor, value) -> dict:
    rivals = [one.name for one in field.containing_oneof.fields] if field.containing_oneof else []
    return {name: one for name, one in shape.items() if name not in rivals} | {field.name: value}


def outline(shape) -> tuple:
    """The names of the fields, at any depth."""
    if isinstance(shape, list):
        return outline(shape[0])
    return tuple((k, outline(v)) for k, v in shape.items()) if isinstance(shape, dict) else ()


class Discovery:
    """Finds the shapes of all methods for one kind of value after another."""

    def __init__(self, channel: grpc.Channel, store: Store):
        self.channel, self.store = channel, store
        #: The kind whose tiny fixture is under key `1`.
        self.kind = "string"
        #: The shapes of the requests so far, with the largest response first.
        self.known: dict[str, list[dict]] = {}
        #: By method, request and kind. An invalid request is invalid for every kind.
        self.outcomes: dict[tuple[str, bytes, str | None], tuple[str | None, int]] = {}

    def all(
        self, every: list[Method], selected: list[Method]
    ) -> Iterator[tuple[Kind, Method, list[dict]]]:
        """The shapes of the selected methods, for each kind of value on which they have some."""
        # A batch needs the shapes of other methods, even if these are not selected.
        nested = {one for method in selected for one in messages_in(method.request)}
        needed = [one for one in every if one.request in nested and one.name not in REFUSED]
        for kind in (kind for kind in KINDS if kind.group is None):
            self.kind = STRING.name if kind is KEYSPACE else kind.name
            for method in needed:
                if kind is not KEYSPACE and not has_key(method.request):
                    continue
                if (shapes := self.shapes(method)) and method in selected:
                    yield kind, method, shapes

    def values(self, field: FieldDescriptor) -> list:
        if field.message_type:
            values = self.messages(field.message_type)
        elif field.enum_type:
            values = [one.name for one in field.enum_type.values[1:]]
        else:
            values = {
                field.TYPE_BYTES: [KEY, MISSING_KEY],
                field.TYPE_STRING: ["1", "2"],
                field.TYPE_BOOL: [True],
                field.TYPE_DOUBLE: [1e18, 0],
                field.TYPE_INT64: [LARGE_NUMBER, 0],
            }.get(field.type, [LARGE_NUMBER, 1])
        return [[value] for value in values] if field.is_repeated else values

    def messages(self, message: Descriptor) -> list[dict]:
        """Values for a nested message: each field alone, and some combinations."""
        if message.full_name in self.known:
            return self.known[message.full_name][:3]
        shapes = [with_field({}, f, value) for f in fields(message) for value in self.values(f)]
        plain = [field for field in fields(message) if not field.containing_oneof][:2]
        for values in itertools.product(*map(self.values, plain)):
            shapes.append({field.name: value for field, value in zip(plain, values, strict=True)})
        if plain and plain[0].type == FieldDescriptor.TYPE_BYTES:
            shapes = [{plain[0].name: KEY} | shape for shape in shapes]
        return shapes

    def refused(self, method: Method) -> dict:
        """The shape of a method that accepts none: a value for each plain field."""
        return {f.name: self.values(f)[0] for f in fields(method.request) if not f.message_type}

    def changes(self, method: Method, shape: dict, again: bool = False) -> Iterator[dict]:
        """The shape with one more field. With `again`, also with another value for a field."""
        for field in fields(method.request):
            is_choice = again and (field.message_type or field.enum_type)
            is_choice = is_choice and field.name != "type"
            if field.name not in shape or is_choice or field.type == field.TYPE_STRING:
                yield from (with_field(shape, field, value) for value in self.values(field))

    def trials(self, method: Method, shapes: list[dict]) -> list[tuple[str | None, int]]:
        """For each shape, its error, or the size of its first response."""
        return [self.trial(method, method.encode(shape)) for shape in shapes]

    def trial(self, method: Method, data: bytes) -> tuple[str | None, int]:
        for kind in None, self.kind:
            if found := self.outcomes.get((method.name, data, kind)):
                return found
        self.store.prepare(self.kind)
        call = start_call(self.channel, method.path, [data], PATIENCE_SECONDS)
        found = outcome(method, call)
        is_invalid = call.code() == grpc.StatusCode.INVALID_ARGUMENT
        self.outcomes[method.name, data, None if is_invalid else self.kind] = found
        if not found[0]:
            self.store.mark_written()
        return found

    def bases(self, method: Method) -> list[dict]:
        # An empty prefix or name would mean all fixtures.
        names = (FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_STRING)
        first = [field for field in fields(method.request)[:1] if field.type in names]
        starts = [{field.name: self.values(field)[0] for field in first}]
        if field := method.request.fields_by_name.get("type"):
            starts = [starts[0] | {"type": value} for value in self.values(field)]
        level = [(start, None) for start in starts]
        for _ in range(SEARCH_DEPTH + 1):
            errors = [error for error, _ in self.trials(method, [shape for shape, _ in level])]
            tried = [(*step, error) for step, error in zip(level, errors, strict=True)]
            if accepted := [shape for shape, _, error in tried if not error]:
                return accepted
            if any(WRONG_TYPE in error for error in errors):
                break
            news = {}
            for shape, old, error in tried:
                if error != old:
                    news.setdefault((error, shape.get("type")), shape)
            level = [
                (changed, error)
                for (error, _), shape in list(news.items())[:SEARCH_WIDTH]
                for changed in self.changes(method, shape)
            ]
        return []

    def shapes(self, method: Method) -> list[dict]:
        """For each set of fields, the accepted shape with the largest response."""
        bases = self.bases(method)
        tried = bases + [one for base in bases[:1] for one in self.changes(method, base, True)]
        best: dict[tuple, tuple[int, dict]] = {}
        for shape, (error, size) in zip(tried, self.trials(method, tried), strict=True):
            if not error and size > best.get(outline(shape), (-1,))[0]:
                best[outline(shape)] = (size, shape)
        shapes = [shape for _, shape in sorted(best.values(), key=lambda one: -one[0])]
        self.known[method.request.full_name] = shapes
        return shapes


def fields(message: Descriptor) -> list[FieldDescriptor]:
    """All fields but the keyspace: the fixtures are in the default one."""
    return [field for field in message.fields if field.name != "keyspace"]


def outcome(method: Method, call) -> tuple[str | None, int]:
    try:
        data = next(call, b"")
    except grpc.RpcError as error:
        is_waiting = error.code() == grpc.StatusCode.DEADLINE_EXCEEDED
        return None if is_waiting else "".join(c for c in error.details() if not c.isdigit()), 0
    finally:
        call.cancel()
    response = message_factory.GetMessageClass(method.descriptor.output_type).FromString(data)
    # Revisions and versions vary between runs, so only the number of fields counts.
    return inner_error(response), count_fields(response)


def parts(message) -> Iterator[tuple[FieldDescriptor, object]]:
    for field, value in message.ListFields():
        if field.name != "header":
            yield from ((field, one) for one in (value if field.is_repeated else [value]))


def count_fields(message) -> int:
    """Keys and values weigh more, because they can be large."""
    return sum(
        count_fields(one) if field.message_type else 10 if field.type == field.TYPE_BYTES else 1
        for field, one in parts(message)
    )


def inner_error(message) -> str | None:
    """The error of an operation in a batch or a pipeline."""
    for field, one in parts(message):
        if field.message_type and (
            error := one.reason if field.name == "error" else inner_error(one)
        ):
            return error
    return None
