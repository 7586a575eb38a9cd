"""Scripts that need much of their deadline, so that a busy machine is too slow for them."""


import pytest
from harness.nodes import Nodes

import changes

pytestmark = [pytest.mark.lane("redis", "computing"), pytest.mark.idle, pytest.mark.optimized]


def test_large_scripts(started_nodes: Nodes) -> None:
    changes.large(started_nodes)
