"""Calls with a long deadline whose connection goes silent or is slow.

tests/compat/clients/deadlines.py tests short deadlines.
"""

import asyncio
from contextlib import closing

from harness.relay import Relay

import larder

# Seconds. Without a failover, a call waits for its whole timeout, and fails.
TIMEOUT = 60


async def test_calls_in_flight_leave_a_silent_connection(nodes, cache):
    def blocking(endpoints):
        client = larder.connect(endpoints, timeout=TIMEOUT)
        return client, lambda method, *arguments: asyncio.to_thread(method, *arguments)

    def in_loop(endpoints):
        client = larder.aio.connect(endpoints, timeout=TIMEOUT)
        return client, lambda method, *arguments: method(*arguments)

    async def survive(connect):
        key = f"silent:{connect.__name__}"
        with closing(Relay(nodes.address, [nodes.port(0, 0)])) as relay:
            client, call = connect([relay.endpoint, nodes.endpoint(1)])
            await call(client.increment, key)
            relay.drops_replies = True
            _, total = await asyncio.gather(call(client.get, key), call(client.increment, key))
            assert total == 2 and await cache.get(key) == b"2"
            await call(client.close)

    await asyncio.gather(survive(blocking), survive(in_loop))


def test_a_watch_gets_a_value_that_takes_longer_than_its_pings(nodes, cache):
    value = bytes(500_000)
    with (
        closing(Relay(nodes.address, [nodes.port(0, 0)])) as relay,
        larder.connect(relay.endpoint, timeout=TIMEOUT) as client,
    ):
        cache.set("slow:watch", value)
        relay.bytes_per_second = len(value) // 4
        with client.watch("slow:watch", present=True) as changes:
            assert next(changes).value == value
