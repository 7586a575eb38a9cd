"""Unmodified Redis libraries work with three nodes while the leader is killed.

drive.py explains the endings of the names.
"""

import drive
import exporter
import pytest
from compat.redis.libraries.programs import command_of
from harness.fixtures import new_nodes, shown_at_failure
from harness.nodes import Nodes
from harness.shards import Shards

pytestmark = pytest.mark.lane("redis", "others")

LIBRARIES = """
    go-redis redsync rate-limits
    ioredis node-redis connect-redis rate-limiter-flexible bull bullmq
    redis-om-js socket-io redis-insight
    jedis lettuce redisson
    django django-redis django-tests flask-session rq taskiq walrus redis-om streaq
    redis-py-cluster go-redis-cluster ioredis-cluster node-redis-cluster
    jedis-cluster lettuce-cluster redisson-cluster redis-rb-cluster phpredis-cluster
    redis-py-cluster-partition ioredis-cluster-partition
    go-redis-cluster-spread ioredis-cluster-spread node-redis-cluster-spread
    jedis-cluster-spread lettuce-cluster-spread
""".split()
RESTARTED = """
    go-redis redsync rate-limits jedis lettuce redisson redis-rb
    ioredis node-redis connect-redis rate-limiter-flexible bull bullmq
    django django-redis flask-session rq taskiq walrus coredis
    redis-py redis-om streaq redis-om-js socket-io
""".split()
#: All others run only with --exhaustive.
SHORT = """
    connect-redis rate-limiter-flexible ioredis-cluster redis-insight
    redis-py-cluster-partition ioredis-restart
""".split()
#: The address of these leads to no node that is killed, so each of their commands must succeed.
UNDISTURBED = "redis-om redis-om-js redis-insight redisson socket-io streaq".split()


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in SHORT else pytest.mark.exhaustive)
        for name in LIBRARIES + [f"{library}-restart" for library in RESTARTED]
    ],
)
def test_library(name: str, binary: str) -> None:
    command = command_of(name)
    kind, sizes = (Shards, [1, 1, 3]) if name.endswith("-spread") else (Nodes, [3])
    with new_nodes(binary, kind, sizes=sizes) as nodes:
        with shown_at_failure(nodes.home / "output") as output:
            print(drive.run(name, command, nodes, output, name in UNDISTURBED))


@pytest.mark.exhaustive
def test_redis_exporter(nodes: Nodes) -> None:
    exporter.check(*command_of("redis_exporter"), nodes)
