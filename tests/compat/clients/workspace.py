"""A copy of the examples and the libraries, in which their commands run as a user types them."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from harness import tools

#: Rust fetches the client from here. The address stays the same, so that cargo keeps one copy.
REPOSITORY = tools.CACHE / "larder.git"
CARGO = {"LARDER_GIT": f"file://{REPOSITORY}", "CARGO_TARGET_DIR": str(tools.CACHE / "cargo")}


def without_fork_support() -> list[str]:
    """gRPC reads these when it is imported. No child of the scenarios uses their connections."""
    return ["env", "GRPC_ENABLE_FORK_SUPPORT=0", "GRPC_VERBOSITY=ERROR"]


#: The tests of Python and Go mostly wait, so they run beside this lane, which compiles.
COMPILING = pytest.mark.lane("clients", "compiling", command=without_fork_support)


def copy(work: Path, *directories: str) -> None:
    """Copies the files that git does not ignore."""
    listed = tools.output("git", "ls-files", "-c", "-o", "--exclude-standard", *directories)
    for name in listed.splitlines():
        (work / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(tools.ROOT / name, work / name)


def install_protoc(directory: Path) -> None:
    directory.mkdir()
    script = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m grpc_tools.protoc "$@"\n'
    (directory / "protoc").write_text(script)
    (directory / "protoc").chmod(0o755)


def publish(is_whole: bool = False) -> None:
    """Gives the repository the present files, also those that are not committed.

    Cargo compiles the client again for a new commit, whichever file has changed. So the date stays
    the same, and unless `is_whole`, only a change of the client or of a manifest makes a commit.
    """
    git = "git", "--git-dir", REPOSITORY, "--work-tree", "."
    client = "clients/rust", "crates/terms", "*Cargo.toml"
    status = [*git, "status", "--porcelain", "--untracked-files=all", "--", *client]
    changes = subprocess.run(status, cwd=tools.ROOT, capture_output=True, check=False)
    if not (is_whole or changes.returncode or changes.stdout or changes.stderr):
        return
    shutil.rmtree(REPOSITORY, ignore_errors=True)
    tools.output("git", "init", "--quiet", "--bare", REPOSITORY)
    tools.output(*git, "add", "--all")
    dates = {f"GIT_{who}_DATE": "2000-01-01T00:00:00Z" for who in ("AUTHOR", "COMMITTER")}
    author = "-c", "user.name=tests", "-c", "user.email=tests@localhost"
    tools.output(*git, *author, "commit", "--quiet", "-m", "Present files", env=os.environ | dates)
