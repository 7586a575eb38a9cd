#!/usr/bin/env python3
"""Generates the table of values in the chart's README, and defaults.yaml, from values.yaml.

    tests/deploy/chart/values_table.py            prints the table
    tests/deploy/chart/values_table.py --write    writes it into README.md, and writes defaults.yaml

Templates cannot read values.yaml, so defaults.yaml has the same values for them, without comments.
A key with a value on its line is documented by the comment lines directly above it. A missing
comment is an error, so no value stays undocumented. A key without a value on its line is a group.
"""

import re
import sys
from pathlib import Path

CHART = Path(__file__).resolve().parents[3] / "charts/larder"
BEGIN = "<!-- values: begin (made by tests/deploy/chart/values_table.py --write) -->\n"
END = "<!-- values: end -->\n"
LINE = re.compile(r"(?P<indent> *)(?P<key>[A-Za-z0-9_]+):(?: (?P<value>\S.*))?")


class Unreadable(Exception):
    """A value has no comment, or this parser does not understand a line."""


def documented(text):
    """The (path, default, comment) of every value in `text`, YAML with one key per line."""
    values, groups, comment = [], [], []
    for number, line in enumerate(text.splitlines(), 1):
        match = LINE.fullmatch(line)
        if not line.strip():
            comment = []
        elif line.lstrip().startswith("# "):
            comment.append(line.strip()[2:])
        elif match is None:
            raise Unreadable(f"values.yaml:{number}: write one value a line: key: value")
        else:
            groups = [group for group in groups if group[0] < len(match["indent"])]
            path = ".".join([key for _, key in groups] + [match["key"]])
            if match["value"] is None:
                groups.append((len(match["indent"]), match["key"]))
            elif not comment:
                raise Unreadable(f"values.yaml:{number}: {path} has no comment above it")
            else:
                values.append((path, match["value"], " ".join(comment)))
            comment = []
    return values


def table(values):
    """The values as a Markdown table."""
    rows = [
        f"| `{path}` | `{default}` | {text.replace('|', chr(92) + '|')} |\n"
        for path, default, text in values
    ]
    return "".join(["| value | default | |\n", "|---|---|---|\n", *rows])


def with_table(readme, made):
    """`readme` with its table replaced by `made`."""
    before, rest = readme.split(BEGIN)
    return before + BEGIN + made + END + rest.split(END)[1]


def without_comments(text):
    """defaults.yaml."""
    lines = [line for line in text.splitlines() if line and not line.lstrip().startswith("#")]
    made = "# Made from values.yaml by tests/deploy/chart/values_table.py --write."
    return "\n".join([made, *lines, ""])


def main():
    text = (CHART / "values.yaml").read_text()
    made = table(documented(text))
    if sys.argv[1:] == ["--write"]:
        readme = CHART / "README.md"
        readme.write_text(with_table(readme.read_text(), made))
        (CHART / "defaults.yaml").write_text(without_comments(text))
    elif sys.argv[1:]:
        sys.exit(__doc__)
    else:
        print(made, end="")


if __name__ == "__main__":
    main()
