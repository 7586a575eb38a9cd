"""What a case has found, and the report that groups the findings by kind and cause."""

import re
from collections import defaultdict
from dataclasses import dataclass

from loads import LOADS
from pairs import Case
from sized_calls import Call

SHOWN_VALUES = 8


class Finding(Exception):
    """The cause is an error reply, or the name of a command."""

    def __init__(self, kind: str, cause: object = "", detail: str = "") -> None:
        self.title = f"{kind}: {re.sub(r'[0-9]+', 'N', str(cause))[:80]}"
        self.detail = "; ".join(filter(None, [str(cause)[:200], detail]))
        super().__init__(f"FAILED, {kind}: {self.detail}")


@dataclass(frozen=True)
class Failure:
    case: Case
    title: str
    detail: str
    is_timeout: bool


def brief(value: object) -> str:
    if isinstance(value, bytes) and len(value) > 24:
        return f"{value[:12]!r}... ({len(value)} bytes)"
    if isinstance(value, list):
        more = f", ... ({len(value)} in all)" * (len(value) > 4)
        return f"[{', '.join(map(brief, value[:4]))}{more}]"
    return repr(value)[:100]


def first_difference(found: object, expected: object) -> str:
    if isinstance(found, dict):
        key = next(key for key in found | expected if found.get(key) != expected.get(key))
        return brief(key) + first_difference(found.get(key), expected.get(key))
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        at = next(at for at, one in enumerate(found) if one != expected[at])
        return f"[{at}]{first_difference(found[at], expected[at])}"
    return f" is {brief(found)}, expected {brief(expected)}"


def report(failures: list[Failure], calls: dict[str, Call]) -> None:
    groups = defaultdict(list)
    for failure in failures:
        groups[failure.title].append(failure)
    for title, group in sorted(groups.items()):
        print(f"\n{title} ({len(group)} cases)")
        for dimension in Case._fields:
            values = sorted({getattr(one.case, dimension).partition("/")[0] for one in group})
            more = f" and {len(values) - SHOWN_VALUES} more" * (len(values) > SHOWN_VALUES)
            print(f"  {dimension:6} {' '.join(values[:SHOWN_VALUES])}{more}")
        first = min(group, key=lambda one: (LOADS[one.case.load].amount, one.case))
        print(f"  {calls[first.case.call].text}: {first.detail}")
        print(f"  tests/pytest tests/generative/routes --cases='{first.case.name}'")
