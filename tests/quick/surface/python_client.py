"""Fails if the Python client lacks a released public name, parameter or default.

    python_client.py           compares the importable `larder` with python_released.txt
    python_client.py --print   prints the lines of that file, for a new release

A line is one fact that applications may rely on. A new parameter needs a default, and must not move
a positional one.
"""

import dataclasses
import enum
import inspect
import sys
from collections.abc import Iterator
from pathlib import Path

import larder

RELEASED = Path(__file__).with_name("python_released.txt")
# Applications get these objects from the client, and never call their constructors.
HANDLES = {"Client", "Lock", "Scan", "Stream", "Watch"}
PROTOCOLS = {f"__{name}__" for name in "enter exit aenter aexit iter next aiter anext bool".split()}
EMPTY = inspect.Parameter.empty


def parameters(name: str, function) -> Iterator[str]:
    required = []
    for index, one in enumerate(inspect.signature(function).parameters.values()):
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            continue
        yield f"{name}({one.name})"
        if one.kind is not one.KEYWORD_ONLY:
            yield f"{name}({one.name}) is argument {index}"
        if one.default is EMPTY:
            required.append(one.name)
        else:
            default = one.default.__name__ if inspect.isfunction(one.default) else repr(one.default)
            yield f"{name}({one.name}={default})"
    yield f"{name} requires ({', '.join(required)})"


def members(name: str, kind: type) -> Iterator[str]:
    for base in kind.__mro__[1:]:
        if issubclass(base, Exception):
            yield f"{name} is a {base.__name__}"
    if issubclass(kind, enum.Enum):
        yield from (f"{name}.{member.name}" for member in kind)
        return
    if issubclass(kind, dict):
        yield from (f"{name}[{key}]" for key in kind.__annotations__)
        return
    if kind.__name__ not in HANDLES:
        yield from parameters(name, kind)
    if dataclasses.is_dataclass(kind):
        yield from (f"{name}.{field.name}" for field in dataclasses.fields(kind))
    for attribute, member in inspect.getmembers(kind):
        is_builtin = hasattr(Exception, attribute) or hasattr(tuple, attribute)
        if attribute in PROTOCOLS:
            yield f"{name}.{attribute}"
        elif not attribute.startswith("_") and not is_builtin:
            yield from facts(f"{name}.{attribute}", member)


def facts(name: str, item) -> Iterator[str]:
    yield name
    if inspect.isclass(item):
        yield from members(name, item)
    elif inspect.isfunction(item) or inspect.ismethod(item):
        yield f"{name} is {'async' if inspect.iscoroutinefunction(item) else 'not async'}"
        yield from parameters(name, item)


def surface() -> set[str]:
    return {
        fact
        for module in (larder, larder.aio)
        for name in module.__all__
        for fact in facts(f"{module.__name__}.{name}", getattr(module, name))
    }


def main() -> None:
    if sys.argv[1:] == ["--print"]:
        print(*sorted(surface()), sep="\n")
        return
    released = {line for line in RELEASED.read_text().splitlines() if not line.startswith("#")}
    if missing := sorted(released - surface()):
        sys.exit("\n    ".join(["the Python client no longer has:", *missing]))
    print("test clients::python::surface ... ok")


main()
