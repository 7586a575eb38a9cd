"""Makes the cases of a Redis command from its shapes.

In a description, `(GET #)*5` is a group of arguments five times, `<i>` counts up from 1, and
`<a|b>` stands for one command with each of these values.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

import payloads
from case import MIDDLE_SIZE, Case
from fixtures import KEYSPACE, LARGE_VALUE, LIBRARY, MISSING_KEY, SCRIPT, Kind
from harness.resp import request
from redis_rows import Row
from redis_shapes import COUNTS, Repeat, Shape, put
from traffic import RedisTraffic

LARGE_COUNTS = dict(zip(COUNTS, (b"1000000", b"-100000"), strict=True))
EXTREME_NUMBERS = [8_000_000, -8_000_000, 4_000_000_000, 2**63 - 1, -(2**63) + 1]
EXTREME_TEXTS = {
    "'*a'*2000 b": b"*a" * 2000 + b"b",
    "* 'a'*4000 b": b"*" + b"a" * 4000 + b"b",
    "*[ 'b'*4000 ]": b"*[" + b"b" * 4000 + b"]",
    "*": b"*",
    "1 MB": LARGE_VALUE,
}
#: ARGV has the number of calls, the index of the argument that counts up or 0, and the command.
LOOP = """
local command, at = {unpack(ARGV, 3)}, tonumber(ARGV[2])
for i = 1, ARGV[1] do
    command[at] = i + 3
    redis.pcall(unpack(command))
end
"""
#: ARGV has the number of further arguments of 1 MB, and the command.
LARGE_ARGUMENTS = """
local command, large = {unpack(ARGV, 2)}, string.rep('a', 1000000)
for i = 1, ARGV[1] do command[#command + 1] = large end
return redis.pcall(unpack(command))
"""
#: Replacements for the body of a script or function. `%d` is the size of the case.
BODIES = {
    "a loop of {n}*100000": lambda size: b"for i = 1, %d do end" % (size * 100_000),
    "{n}*30 statements": lambda size: b"local a = 1 " + b"a = a + a " * (size * 30),
}


@dataclass(frozen=True)
class Argument:
    """An argument that is made for each run."""

    text: str
    make: Callable[[int], bytes]


class RedisCases:
    """The cases of one row on one kind of value."""

    def __init__(self, row: Row, kind: Kind, port: str, names: dict[bytes, str], dump: Callable):
        self.row, self.kind, self.port, self.names, self.dump = row, kind, port, names, dump

    def all(self, shapes: list[Shape], is_main_kind: bool) -> Iterator[Case]:
        """Most core cases are those of the shape with the most effect, on the row's main kind."""
        shapes = [enlarged(shape) for shape in shapes]
        heaviest = max(shapes, key=lambda shape: shape.effect)
        last_base = [shape for shape in shapes if not shape.is_option][-1]
        for shape in shapes:
            is_core = shape is heaviest
            # Bases differ only in a keyword, so one of them stands for all.
            is_main = is_main_kind and (is_core or shape.is_option or shape is last_base)
            for fixture in self.kind.large:
                once = self.once(shape.arguments, fixture, is_core)
                yield from (once, once.with_detour(is_core and is_main_kind and fixture == "fat"))
                is_first = is_main_kind and fixture == self.kind.large[0]
                for case in [
                    *self.many_times(shape, fixture, is_core and is_first),
                    *self.repeated(shape, fixture, is_main, is_main and is_first),
                ]:
                    yield from (case, case.with_detour())
            for case in [*self.extremes(shape, is_main), *self.contents(shape, is_main_kind)]:
                yield from (case, case.with_detour())

    def case(self, text: str, fixture: str, way: str, data: Callable, is_core: bool) -> Case:
        def build(size: int) -> Callable:
            sent = data(size)
            return lambda node, *how: RedisTraffic(node.address(self.port), sent, *how)

        return Case(self.row.name, text, fixture, build, way, self.row.writes, is_core)

    def text(self, arguments: tuple) -> str:
        words = (*self.row.words, *arguments)
        return " ".join(self.word(one) for one in words)

    def word(self, one: bytes | Argument) -> str:
        return one.text if isinstance(one, Argument) else self.names.get(one) or one.decode()

    def command(self, arguments: tuple, size: int = 0) -> tuple:
        made = (one.make(size) if isinstance(one, Argument) else one for one in arguments)
        return (*self.row.words, *made)

    def once(self, arguments: tuple, fixture: str, is_core: bool) -> Case:
        def data(size: int) -> bytes:
            return request(*self.command(arguments, size))

        return self.case(self.text(arguments), fixture, "one command", data, is_core)

    def many_times(self, shape: Shape, fixture: str, is_core: bool) -> Iterator[Case]:
        """The command in MULTI, in a pipeline and in a script: on one key, and on missing keys."""
        for at in [None, *shape.keys]:
            arguments = shape.arguments if at is None else put(shape.arguments, at, b"<i+3>")
            text = "{n} times " + self.text(arguments)
            index = 0 if at is None else len(self.row.words) + at + 1

            def commands(size: int, index: int = index) -> bytes:
                command = self.command(shape.arguments)
                if not index:
                    return request(*command) * size
                return b"".join(request(*put(command, index - 1, i + 4)) for i in range(size))

            def multi(size: int, commands: Callable = commands) -> bytes:
                return request("MULTI") + commands(size) + request("EXEC")

            def script(size: int, index: int = index) -> bytes:
                name = "EVAL" if self.row.writes else "EVAL_RO"
                return request(name, LOOP, 0, size, index, *self.command(shape.arguments))

            # A large count or content can make each missing key large.
            can_grow = any(isinstance(a, Argument) or a == b"1000000" for a in shape.arguments)
            can_grow = can_grow or (len(shape.keys) > 1 and shape.effect > 0)
            is_core_here = is_core and (at is None or (self.row.writes and can_grow))
            yield self.case(f"MULTI, {text}, EXEC", fixture, "MULTI", multi, is_core_here)
            yield self.case(f"a pipeline of {text}", fixture, "pipeline", commands, False)
            yield self.case(f"a script with {text}", fixture, "script", script, False)

    def repeated(self, shape: Shape, fixture: str, is_main: bool, is_first: bool) -> Iterator[Case]:
        """One command with a group of arguments many times: the same, and distinct ones."""
        for repeat in shape.repeats:
            slots = [at for span in repeat.spans for at in span]
            names = tuple(at for at in slots if at in shape.keys + shape.texts)
            names = names or tuple(at for at in slots if at in shape.numbers)[-1:]
            matters = repeat.adds_up or not shape.is_option
            yield self.repeat(shape.arguments, repeat, (), fixture, matters and is_main)
            if names:
                yield self.repeat(shape.arguments, repeat, names, fixture, matters and is_first)
            for at in set(slots) & set(shape.texts):
                # As a pattern of keys, this names the large key.
                yield self.repeat(put(shape.arguments, at, b"*"), repeat, (), fixture, False)
            if slots[-1] == len(shape.arguments) - 1 and is_first:
                yield self.large_arguments(shape, fixture)

    def large_arguments(self, shape: Shape, fixture: str) -> Case:
        """Only a script can name one large value many times as an argument."""

        def data(size: int) -> bytes:
            return request("EVAL", LARGE_ARGUMENTS, 0, size, *self.command(shape.arguments))

        text = f"a script with {self.text(shape.arguments)} (<1 MB>)*{{n}}"
        case = self.case(text, fixture, "script with large arguments", data, False)
        return replace(case, first_size=MIDDLE_SIZE)

    def repeat(
        self, arguments: tuple, repeat: Repeat, distinct: tuple, fixture: str, is_core: bool
    ) -> Case:
        words = [
            b"<i>" if at in distinct else self.word(a).encode() for at, a in enumerate(arguments)
        ]
        if repeat.counter is not None:
            words[repeat.counter] = b"{n}"
        for span in repeat.spans:
            words[span.start] = b"(" + words[span.start]
            words[span.stop - 1] += b")*{n}"

        def data(size: int) -> bytes:
            return request(*self.row.words, *repeat.apply(arguments, size, distinct))

        return self.case(self.text(tuple(words)), fixture, "repeated arguments", data, is_core)

    def extremes(self, shape: Shape, is_core: bool) -> Iterator[Case]:
        """Huge numbers on tiny data, long patterns and values on large elements, missing keys."""
        numbers = {str(number): number for number in EXTREME_NUMBERS}
        for at in shape.own:
            if at not in shape.numbers + shape.texts:
                continue
            values = numbers if at in shape.numbers else EXTREME_TEXTS
            text = self.text(put(shape.arguments, at, f"<{'|'.join(values)}>".encode()))

            def data(_: int, at: int = at, values: dict = values) -> bytes:
                commands = (put(shape.arguments, at, value) for value in values.values())
                return b"".join(request(*self.row.words, *one) for one in commands)

            usual = self.kind.large[-1]
            if at in shape.numbers:
                usual = self.kind.large[0] if shape.is_option else "tiny"
            for fixture in self.kind.fixtures:
                yield self.case(text, fixture, "extreme values", data, is_core and fixture == usual)
        for at in shape.keys:
            for fixture in self.kind.large:
                yield self.once(put(shape.arguments, at, MISSING_KEY), fixture, False)

    def contents(self, shape: Shape, is_main_kind: bool) -> Iterator[Case]:
        """Other payloads and code, where the shape has some."""
        fixture = self.kind.large[0]
        for at, one in enumerate(shape.arguments):
            contents = []
            if one in (SCRIPT, LIBRARY) and not shape.is_option:
                contents = [code(one, text, body) for text, body in BODIES.items()]
            if self.names.get(one) == "<payload>" and not shape.is_option:
                if self.kind is not KEYSPACE:
                    contents = [Argument("<DUMP of key 1>", lambda _: self.dump(fixture))]
                if self.kind.name in ("string", KEYSPACE.name) and is_main_kind:
                    bombs = payloads.bombs(one[:1]).items()
                    contents += [Argument(f"<{text}>", lambda _, b=b: b) for text, b in bombs]
            for content in contents:
                changed = replace(shape, arguments=put(shape.arguments, at, content))
                yield self.once(changed.arguments, fixture, True)
                if content.text == "<LZF of 1 MB>":
                    yield from self.many_times(changed, fixture, True)


def code(original: bytes, text: str, body: Callable[[int], bytes]) -> Argument:
    head = original + b"\n" if original == LIBRARY else b""
    name = "library" if head else "script"
    return Argument(f"<{name} with {text}>", lambda size: head + body(size))


def enlarged(shape: Shape) -> Shape:
    """The shape with counts that cover the large fixtures."""
    arguments = tuple(LARGE_COUNTS.get(one, one) for one in shape.arguments)
    return replace(shape, arguments=arguments)
