"""Scripts that need much of their deadline, so that a busy machine is too slow for them."""

import os
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent / "foreign"))

from nodes import Nodes, run_test  # noqa: E402

import changes  # noqa: E402


def main() -> None:
    with (
        tempfile.TemporaryDirectory(prefix="larder-redis-") as home,
        Nodes(os.environ["LARDER_BIN"], Path(home)) as nodes,
    ):
        nodes.start_all()
        changes.large(nodes)


run_test(main)
