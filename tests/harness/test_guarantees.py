"""The gate has a test for each guarantee. tests/run selects those tests from the same table."""

import re

from harness.tools import ROOT

#: The directory of each test binary.
BINARIES = {
    "interfaces": "tests/quick",
    "nodes": "tests/quick/nodes",
    "models": "tests/models",
    "system": "tests/system",
}


def section(file: str, start: str, end: str) -> str:
    return (ROOT / file).read_text().split(start, 1)[1].split(end, 1)[0]


def gate_tests() -> dict[str, list[str]]:
    table = section("tests/GUARANTEES.md", "|---|---|---|\n", "\n\n")
    rows = [line.split("|")[1:3] for line in table.splitlines()]
    return {guarantee.strip(): re.findall("`(.*?)`", tests) for guarantee, tests in rows}


def exists(name: str) -> bool:
    """Whether the name of a Rust test that is not ignored begins like this."""
    binary, *modules, function = name.split("::")
    # The binary `system` includes tests/releases.
    module = ROOT.joinpath("tests" if modules[0] == "releases" else BINARIES[binary], *modules)
    files = [file for file in (module.with_suffix(".rs"), module / "mod.rs") if file.exists()]
    test = rf"#\[(tokio::)?test.*\n(async )?fn {function}"
    return any(re.search(test, file.read_text()) for file in files)


def test_each_guarantee_has_a_test_in_the_gate() -> None:
    promised = section("docs/guarantees.md", "\n## ", "\n## What is not guaranteed")
    tested = [guarantee for guarantee, tests in gate_tests().items() if tests]
    assert tested == re.findall(r"^- \*\*(.*?)\.\*\*", promised, re.MULTILINE)


def test_each_named_rust_test_exists() -> None:
    """pytest itself refuses the name of a Python test that does not exist."""
    names = [name for tests in gate_tests().values() for name in tests if ".py::" not in name]
    assert [name for name in names if not exists(name)] == []
