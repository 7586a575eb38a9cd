"""The keys of a function that `cached` decorates."""

import inspect
import re
import string
import warnings
from collections.abc import Callable, Collection, Mapping
from typing import Any

from ._set_order import SortingFormatter

_FORMATTER, _SORTING = string.Formatter(), SortingFormatter()
# How Python shows an object that has no text of its own, also within a list or a dataclass.
_ADDRESS = re.compile(r"<[^'\"]* at 0x[0-9a-fA-F]{6,}[>;,]")


class KeyFormat:
    """Formats a template with the arguments of a function, by their names."""

    def __init__(self, template: str, function: Callable[..., Any], ignore: Collection[str]):
        self._template, self._signature = template, inspect.signature(function)
        self._name = getattr(function, "__name__", "the function")
        parameters = self._signature.parameters
        # The class of a method, by name, because it does not exist yet.
        scope = getattr(function, "__qualname__", "").split(".")[-2:-1]
        is_method = next(iter(parameters), "") in ("self", "cls") and scope != ["<locals>"]
        self._class = scope[0] if scope and is_method else None
        # Each field with its conversion, its format, and the text up to the next field.
        self._fields: list[tuple[str, str | None, str, str | None]] = []
        between = ""
        for literal, field, spec, conversion in _FORMATTER.parse(template):
            between += literal
            if field is not None:
                if self._fields:
                    self._fields[-1] = (*self._fields[-1][:3], between)
                self._fields.append((field, conversion, spec or "", None))
                between = ""
        self._used = {re.split(r"[.\[]", field)[0] for field, *_ in self._fields}
        if unknown := self._used - parameters.keys():
            raise ValueError(
                f"the key {template!r} has {{{min(unknown)}}}, but {self._name} has no such "
                f"parameter; use one of: {', '.join(parameters)}"
            )
        if unused := [one for one in parameters if one not in self._used and one not in ignore]:
            field = f"{unused[0]}.id" if unused[0] == "self" else unused[0]
            warnings.warn(
                f"the key {template!r} lacks {', '.join(unused)}, so calls of {self._name} with "
                f"different arguments share one value; add a field such as {{{field}}} to the key, "
                f"or pass ignore={unused}",
                stacklevel=3,
            )

    def of_call(self, /, *args: Any, **kwargs: Any) -> str:
        return self._format(self._signature.bind(*args, **kwargs))

    def of_some(self, /, *args: Any, **kwargs: Any) -> str:
        """The key of a call. Arguments that the key lacks may be left out."""
        if args and self._class and not _belongs_to(args[0], self._class):
            raise TypeError(
                f"{self._name} is a method of {self._class}, but the first argument is of the type "
                f"{type(args[0]).__name__}; pass the object first, or name the arguments"
            )
        return self._format(self._signature.bind_partial(*args, **kwargs))

    def _format(self, bound: inspect.BoundArguments) -> str:
        bound.apply_defaults()
        if missing := self._used - bound.arguments.keys():
            raise TypeError(
                f"the key {self._template!r} needs the argument {min(missing)}; for a method, "
                "pass the object first, or name the arguments"
            )
        for field in self._fields:
            self._check(bound.arguments, *field)
        key = self._template.format_map(bound.arguments)
        # Most keys show no set, and need no slower formatter.
        has_set = "{" in key and ", " in key
        return _SORTING.vformat(self._template, (), bound.arguments) if has_set else key

    def _check(
        self,
        arguments: Mapping[str, Any],
        field: str,
        conversion: str | None,
        spec: str,
        separator: str | None,
    ) -> None:
        value = _FORMATTER.get_field(field, (), arguments)[0]
        if type(value) is int and separator != "":
            return
        text = format(_FORMATTER.convert_field(value, conversion), spec.format_map(arguments))
        if not isinstance(value, str | bytes | int) and _shows_address(value, text):
            raise TypeError(
                f"{{{field}}} in the key {self._template!r} is {text}, and a later object may have "
                f"the same address; use what identifies its value, such as {{{field}.id}}"
            )
        # A conversion quotes the text, and a format may give it a fixed width.
        is_plain = isinstance(value, str) and conversion in (None, "s") or type(value) is int
        if is_plain and not spec and separator is not None and separator in text:
            cause = f"contains {separator!r}" if separator else "has no separator after it"
            advice = f"write {{{field}!r}}" if separator else "add one"
            warnings.warn(
                f"{{{field}}} in the key {self._template!r} {cause}, so calls of {self._name} with "
                f"different arguments may share one value; {advice}",
                stacklevel=5,
            )


def _belongs_to(value: object, name: str) -> bool:
    """Whether the value is an object of the class with this name, or such a class itself."""
    classes = (*value.__class__.__mro__, *(value.__mro__ if isinstance(value, type) else ()))
    return any(one.__name__ == name for one in classes)


def _shows_address(value: object, text: str) -> bool:
    return bool(_ADDRESS.search(text)) or f"{id(value):x}" in text or str(id(value)) in text
