"""A plugin of pytest for the tests of RQ.

A worker that ends unsubscribes, and then stops the thread that reads its messages. If the reply
comes in between, the thread waits another minute, with Redis too, and jobs of the test expire. So
the thread waits less here.
"""

from redis.client import PubSub

run_in_thread = PubSub.run_in_thread


def with_short_waits(self: PubSub, sleep_time: float = 0.0, **options):
    return run_in_thread(self, min(sleep_time, 0.05), **options)


PubSub.run_in_thread = with_short_waits
