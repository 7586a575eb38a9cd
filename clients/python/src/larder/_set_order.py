"""Sorts the sets in the text of a value, because each process shows a set in its own order."""

import dataclasses
import string
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType
from typing import Any


class SortingFormatter(string.Formatter):
    """Formats like `str.format`, except for the order of sets."""

    def convert_field(self, value: Any, conversion: str | None) -> Any:
        converted = super().convert_field(value, conversion)
        text = format(converted)
        ordered = _sort_sets(value, text, ascii if conversion == "a" else repr)
        return converted if ordered == text else ordered


def _sort_sets(value: object, text: str, show: Callable[[object], str]) -> str:
    if "{" not in text:
        return text
    # The longest first, because the text of a set may be a part of another one's.
    sets = [(", ".join(map(show, one)), one) for one in _sets_in(value)]
    for shown, members in sorted(sets, key=lambda pair: -len(pair[0])):
        numbers = sorted(one for one in members if type(one) is int)
        others = [_sort_sets(one, show(one), show) for one in members if type(one) is not int]
        ordered = ", ".join([*map(show, numbers), *sorted(others)])
        text = text.replace(f"{{{shown}}}", f"{{{ordered}}}")
    return text


def _sets_in(value: object) -> Iterator[Iterable[Any]]:
    """Looks into containers and public attributes, but not into the sets."""
    rest, seen = [value], {}
    while rest:
        if id(one := rest.pop()) in seen or isinstance(one, type | ModuleType):
            continue
        seen[id(one)] = one
        if isinstance(one, set | frozenset):
            yield one
        elif isinstance(one, dict):
            rest += [*one, *one.values()]
        elif isinstance(one, list | tuple | deque):
            rest += one
        elif dataclasses.is_dataclass(one):
            rest += [getattr(one, field.name, None) for field in dataclasses.fields(one)]
        else:
            attributes = getattr(one, "__dict__", {}).items()
            rest += [attribute for name, attribute in attributes if not name.startswith("_")]
