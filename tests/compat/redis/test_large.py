"""Scripts that need much of their deadline, so that a busy machine is too slow for them."""

import os
import tempfile
from pathlib import Path

from harness.nodes import Nodes
from harness.timeouts import run_test

import changes


def main() -> None:
    with (
        tempfile.TemporaryDirectory(prefix="larder-redis-") as home,
        Nodes(os.environ["LARDER_BIN"], Path(home)) as nodes,
    ):
        nodes.start_all()
        changes.large(nodes)


run_test(main)
