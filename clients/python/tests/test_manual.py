"""The examples of docs/python.md and README.md, and the contents of the package."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

from support import command

import larder

PACKAGE = Path(__file__).resolve().parents[1]
ROOT = PACKAGE.parents[1]


def blocks(page: Path, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", page.read_text(), re.DOTALL)


def output(source: str) -> str:
    return subprocess.check_output([sys.executable, "-c", source], text=True, timeout=120)


def test_the_manual_shows_real_output(nodes, cache):
    page = ROOT / "docs/python.md"
    assert len(blocks(page, "python")[0].splitlines()) <= 15, "the first example is too long"
    command(nodes, "keyspace", "flush", "default")
    printed = output("\n".join(blocks(page, "python")))
    assert printed == "".join(blocks(page, "text")), f"the examples print:\n{printed}"
    assert output(blocks(PACKAGE / "README.md", "python")[0]) == "b'hello' 2\n"


def test_the_package_is_typed_and_has_the_version_of_the_server(nodes, cache):
    assert Path(larder.__file__).with_name("py.typed").exists()
    version = tomllib.loads((PACKAGE / "pyproject.toml").read_text())["project"]["version"]
    cargo = tomllib.loads((ROOT / "Cargo.toml").read_text())
    assert version == cargo["workspace"]["package"]["version"], "correct pyproject.toml"
