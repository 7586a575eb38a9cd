"""streaq: every task runs, although a leader dies to which no worker is connected."""

import os
from collections import Counter

from anyio import create_task_group, fail_after, run, sleep, to_thread
from streaq import Worker

from leader import was_killed

LIMIT = 60  # seconds

workers = [Worker(redis_url=os.environ["REDIS_URL"], handle_signals=False) for _ in range(2)]
ran: Counter[int] = Counter()


async def double(number: int) -> int:
    ran[number] += 1
    return 2 * number


async def total(*numbers: int) -> int:
    return sum(numbers)


async def main() -> None:
    doubles = [worker.task(double) for worker in workers]
    totals = [worker.task(total) for worker in workers]
    async with create_task_group() as group:
        for worker in workers:
            await group.start(worker.run_async)
        added = []
        while not await to_thread.run_sync(was_killed):
            number = len(added)
            task = doubles[number % 2].enqueue(number)
            # Some tasks wait in a sorted set before they enter the stream.
            added.append(await (task.start(delay=1) if number % 5 == 0 else task))
            if number == 50:
                print("ready", flush=True)
        with fail_after(LIMIT):
            while len(ran) < len(added):
                await sleep(0.01)
            for number, task in enumerate(added):
                assert (await task.result(LIMIT)).result == 2 * number

            # A task that depends on two others begins when both have ended.
            first, second = await doubles[0].enqueue(-1).start(delay=1), await doubles[1].enqueue(-2)
            last = await totals[0].enqueue(1, 2, 3).start(after=[first.id, second.id])
            assert (await last.result(LIMIT)).result == 6 and ran[-1] == ran[-2] == 1
        group.cancel_scope.cancel()
    twice = sum(times > 1 for times in ran.values())
    print(f"ran {len(added)} tasks, {twice} of them twice; no command failed", flush=True)


run(main)
