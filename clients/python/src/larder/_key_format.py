"""The keys of a function that `cached` decorates."""

import inspect
import re
import string
import warnings
from collections.abc import Callable, Collection
from typing import Any


def key_format(
    template: str, function: Callable[..., Any], ignore: Collection[str]
) -> Callable[..., str]:
    """A function that formats the template with the arguments of `function`, by their names."""
    signature, name = inspect.signature(function), getattr(function, "__name__", "the function")
    fields = (field for _, field, _, _ in string.Formatter().parse(template) if field is not None)
    used = {re.split(r"[.\[]", field)[0] for field in fields}
    if unknown := used - signature.parameters.keys():
        raise ValueError(
            f"the key {template!r} has {{{min(unknown)}}}, but {name} has no such parameter; "
            f"use one of: {', '.join(signature.parameters)}"
        )
    if unused := [one for one in signature.parameters if one not in used and one not in ignore]:
        warnings.warn(
            f"the key {template!r} lacks {', '.join(unused)}, so calls of {name} with different "
            f"arguments share one value; add {{{unused[0]}}} to the key, or pass ignore={unused}",
            stacklevel=3,
        )

    def key(*args: Any, **kwargs: Any) -> str:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return template.format_map(bound.arguments)

    return key
