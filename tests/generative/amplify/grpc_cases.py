"""Makes the cases of a gRPC method from its shapes.

In a description, `[{...}]*5` is a repeated field with five values, and `<i>` counts up from 1.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from case import Case
from fixtures import KEY, KEYSPACE, LARGE_VALUE, Kind
from grpc_shapes import LARGE_NUMBER, Method
from traffic import GrpcTraffic

#: The largest value that fits all integer types of the API.
HUGE_NUMBER = 2**31 - 1
#: The values of a repeated field inside one that grows.
INNER_COUNT = 60
#: The core cases repeat so many kinds of operation.
CORE_SHAPES = 2


@dataclass(frozen=True)
class Repeated:
    """The values of a repeated field. Without a count, it has the size of the case."""

    value: object
    is_distinct: bool = False
    count: int | None = None


def expand(shape, size: int, number: int | None = None):
    """The fields of a message. `number` replaces the key `1`."""
    if isinstance(shape, Repeated):
        count = shape.count or size
        if not shape.is_distinct:
            return [expand(shape.value, size, number)] * count
        return [expand(shape.value, size, one + 1) for one in range(count)]
    if isinstance(shape, list):
        return [expand(one, size, number) for one in shape]
    if isinstance(shape, dict):
        return {name: expand(one, size, number) for name, one in shape.items()}
    return b"%d" % number if number and shape == KEY else shape


def text(shape, is_distinct: bool = False) -> str:
    if isinstance(shape, Repeated):
        return f"[{text(shape.value, shape.is_distinct)}]*{shape.count or '{n}'}"
    if isinstance(shape, list):
        return f"[{text(shape[0], is_distinct)}]"
    if isinstance(shape, dict):
        return "{" + ", ".join(f"{k}: {text(v, is_distinct)}" for k, v in shape.items()) + "}"
    if isinstance(shape, bytes):
        return "<1 MB>" if shape == LARGE_VALUE else "<i>" if is_distinct else shape.decode()
    return str(shape)


def variants(shape, change: Callable[[object], list]) -> Iterator:
    """The shape with one part at any depth replaced by each value that `change` returns for it."""
    yield from change(shape)
    if isinstance(shape, list):
        yield from ([one] for one in variants(shape[0], change))
    elif isinstance(shape, dict):
        for name, value in shape.items():
            yield from (shape | {name: one} for one in variants(value, change))


def repeated(part) -> list:
    if not isinstance(part, list):
        return []

    def inner(one) -> list:
        return [Repeated(one[0], count=INNER_COUNT)] if isinstance(one, list) else []

    values = [part[0], *variants(part[0], inner)]
    return [Repeated(value, is_distinct) for value in values for is_distinct in (False, True)]


def extreme(part) -> list:
    if isinstance(part, bytes):
        return [LARGE_VALUE]
    return [HUGE_NUMBER] if part == LARGE_NUMBER else []


def operation(shape: dict) -> str:
    """The field that holds the innermost request, such as `get`."""
    for name, value in shape.items():
        inner = value[0] if isinstance(value, list) else value
        if isinstance(inner, dict):
            return name if KEY in inner.values() else operation(inner)
    return ""


def cases(method: Method, kind: Kind, shapes: list[dict], usual: list[dict]) -> Iterator[Case]:
    """The shapes in `usual` have had their core cases on another kind of value."""

    def case(shape, fixture: str, way: str, is_core: bool) -> Case:
        def build(size: int) -> Callable:
            expanded = expand(shape, size)
            messages = [*map(method.encode, expanded if isinstance(expanded, list) else [expanded])]
            return lambda node, *how: GrpcTraffic(node.endpoint(), method.path, messages, *how)

        described = f"{method.descriptor.name} {text(shape)}"
        return Case(method.name, described, fixture, build, f"gRPC, {way}", True, is_core)

    new = [shape for shape in shapes if shape not in usual]
    # The best shape for each operation of a batch. A method without operations has only one.
    leaders = [*{operation(shape): shape for shape in new[::-1]}.values()]
    leaders = [shape for shape in new if shape in leaders][:CORE_SHAPES]
    for message in shapes:
        # A stream of requests is like a repeated field.
        shape = [message] if method.descriptor.client_streaming else message
        is_best, is_leader = message is shapes[0], message in leaders
        for fixture in kind.large:
            is_core = is_leader or (is_best and kind is KEYSPACE)
            found = [case(shape, fixture, "one request", is_core)]
            for number, one in enumerate(variants(shape, repeated)):
                is_core = (is_leader and fixture == "fat" and number == 0) or (
                    is_best and not usual
                )
                found.append(case(one, fixture, "repeated field", is_core))
            if fixture == kind.large[0]:
                for one in variants(shape, extreme):
                    found.append(case(one, fixture, "extreme values", is_best and not usual))
            yield from found
            yield from (one.with_detour() for one in found)
