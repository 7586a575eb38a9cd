"""The sizes of the short and the exhaustive form of the tests with Redis clients.

The lane `computing` keeps a CPU busy. The lanes `queues` and `others` mostly wait.
"""

import os
import random

import pytest

SHORT = {
    "REDIS_SEQUENCES": "80",
    "REDIS_SPREAD_SEQUENCES": "20",
    "REDIS_QUEUE_ROUNDS": "2",
    "REDIS_CHANGE_ROUNDS": "1",
    "REDIS_IMPORT_KEYS": "12000",
}
EXHAUSTIVE = {
    "REDIS_IMPORT_KEYS": "1000000",
    "REDIS_THRESHOLD_SEEDS": " ".join(map(str, [0, *random.sample(range(1, 32768), 3)])),
    "REDIS_THRESHOLD_NODES": "3",
    "REDIS_THRESHOLD_SEQUENCES": "24",
}


def pytest_configure(config: pytest.Config) -> None:
    """The modules read these environment variables when they are imported. The caller's prevail."""
    for name, value in (EXHAUSTIVE if config.option.exhaustive else SHORT).items():
        os.environ.setdefault(name, value)


@pytest.fixture(autouse=True)
def installed_redis(redis_server: str) -> None:
    """The tests start `redis-server` and `redis-cli` from the PATH."""
