"""streaq: every acknowledged task has a result, although the node of its worker restarts.

A worker ends when its connection breaks, so this program starts another one.
"""

import os

from anyio import create_task_group, run, to_thread
from coredis.exceptions import RedisError
from streaq import Worker

from leader import was_killed

LIMIT = 60  # seconds

added: list[str] = []


async def double(number: int) -> int:
    return 2 * number


async def work() -> None:
    worker = Worker(redis_url=os.environ["REDIS_URL"], handle_signals=False, idle_timeout=2)
    task = worker.task(double)
    async with create_task_group() as group:
        await group.start(worker.run_async)
        while not await to_thread.run_sync(was_killed):
            added.append((await task.enqueue(len(added))).id)
            if len(added) == 50:
                print("ready", flush=True)
        for number, name in enumerate(added):
            assert (await worker.result_by_id(name, LIMIT)).result == 2 * number
        group.cancel_scope.cancel()


failed, is_done = 0, False
while not is_done:
    try:
        run(work)
        is_done = True
    except* (RedisError, ConnectionError):
        failed += 1
print(f"ran {len(added)} tasks, {failed} workers ended")
