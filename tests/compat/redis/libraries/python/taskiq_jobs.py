"""taskiq: consumers of a group run every acknowledged job, although a node dies."""

import asyncio
import logging
import os
from collections import Counter

from redis import RedisError
from taskiq.api import run_receiver_task
from taskiq.exceptions import TaskiqError
from taskiq_redis import RedisStreamBroker

from leader import was_killed

LIMIT = 60.0  # seconds


def connect() -> RedisStreamBroker:
    """A worker takes over what another one has not confirmed for a second."""
    return RedisStreamBroker(
        os.environ["REDIS_URL"],
        consumer_id="0",
        xread_block=500,
        idle_timeout=1000,
        unacknowledged_lock_timeout=5,
    )


async def work(ran: Counter[int]) -> None:
    """Runs jobs, and begins again after a broken connection."""
    while True:
        broker = connect()

        @broker.task(task_name="note")
        async def note(number: int) -> None:
            ran[number] += 1

        try:
            await run_receiver_task(broker, run_startup=True)
        except* (RedisError, OSError):
            pass
        await asyncio.sleep(0.1)


async def main() -> None:
    ran: Counter[int] = Counter()
    workers = [asyncio.create_task(work(ran)) for _ in range(3)]
    broker = connect()

    @broker.task(task_name="note")
    async def note(number: int) -> None:
        raise NotImplementedError("a worker does this")

    await broker.startup()
    added: list[int] = []
    failed = 0
    while not await asyncio.to_thread(was_killed):
        try:
            await note.kiq(len(added) + failed)
            added.append(len(added) + failed)
        except (RedisError, TaskiqError):
            failed += 1
        if len(added) == 50:
            print("ready", flush=True)
    async with asyncio.timeout(LIMIT):
        while not ran.keys() >= set(added):
            # Workers look for old jobs when they get a new one.
            await note.kiq(-1)
            await asyncio.sleep(0.1)
    twice = sum(ran[number] > 1 for number in added)
    print(f"ran {len(added)} jobs, {twice} of them twice, {failed} not added", flush=True)
    # Some workers do not end if they are asked to.
    os._exit(0)


logging.disable()
asyncio.run(main())
