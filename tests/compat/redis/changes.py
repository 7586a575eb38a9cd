"""Changes that read before they write: exactly once while leaders are killed, and large ones."""

import json
import os
import threading
import uuid

import redis

from harness.nodes import Nodes
from harness.service import leader
from harness.timeouts import TimedOut

ROUNDS = int(os.environ.get("REDIS_CHANGE_ROUNDS", "2"))
WRITERS = 12
CHANGES = 250  # of each writer
JOBS = 12_000

# What Laravel does with delayed jobs that are due.
MIGRATE = """
local due = redis.call('zrangebyscore', KEYS[1], '-inf', ARGV[1])
if next(due) ~= nil then
    redis.call('zremrangebyrank', KEYS[1], 0, #due - 1)
    for i = 1, #due, 100 do
        redis.call('rpush', KEYS[2], unpack(due, i, math.min(i + 99, #due)))
        for j = i, math.min(i + 99, #due) do
            redis.call('rpush', KEYS[3], 1)
        end
    end
end
return #due
"""
# What libraries do to empty a queue, or a cache with a prefix.
CLEAR = """
local keys = redis.call('keys', ARGV[1])
for i = 1, #keys do
    redis.call('del', keys[i], keys[i] .. ':logs', keys[i] .. ':children')
end
return #keys
"""


def run(nodes: Nodes) -> None:
    for _ in range(ROUNDS):
        while_the_leader_dies(nodes)
    large_replies(nodes)


def large_replies(nodes: Nodes) -> None:
    """A large reply comes from the leader or from the log, whichever is faster."""
    text = "redis.call('incr', KEYS[1]) return {ARGV[1], string.rep('x', 20000)}"
    for ordinal in nodes.processes:
        client = redis.Redis(host=nodes.address, port=nodes.port(ordinal, 3), socket_timeout=10)
        with client.pipeline(transaction=False) as pipe:
            for number in range(500):
                pipe.eval(text, 1, "large", number)
                reply = [str(number).encode(), b"x" * 20_000]
                assert pipe.execute() == [reply], f"node {ordinal}, change {number}"
    assert client.get("large") == str(500 * len(nodes.processes)).encode()


def while_the_leader_dies(nodes: Nodes) -> None:
    """The clients of a living node need not know that the leader has died."""
    killed = leader(nodes)
    others = [ordinal for ordinal in nodes.processes if ordinal != killed]
    redis.Redis(host=nodes.address, port=nodes.port(killed, 3)).flushdb()
    failed, entries, a_third = [], {}, threading.Event()

    def write(writer: int) -> None:
        port = nodes.port(others[writer % len(others)], 3)
        client = redis.Redis(host=nodes.address, port=port, retry=None, socket_timeout=10)
        push = client.register_script("return redis.call('rpush', KEYS[1], ARGV[1])")
        for number in range(CHANGES):
            try:
                match number % 3:
                    case 0:
                        length = push(keys=[f"list:{writer}"], args=[number])
                    case 1:
                        with client.pipeline() as pipe:
                            pipe.append(f"text:{writer}", "x").rpush(f"list:{writer}", number)
                            text, length = pipe.execute()
                            assert text == number // 3 + 1, (text, number)
                    case _:
                        with client.pipeline(transaction=False) as pipe:
                            pipe.xadd("stream", {writer: number}).rpush(f"list:{writer}", number)
                            entry, length = pipe.execute()
                            entries[entry] = {str(writer).encode(): str(number).encode()}
                assert length == number + 1, (length, number)
            except (redis.RedisError, AssertionError) as error:
                failed.append(f"writer {writer}, change {number}: {error!r}")
                break
            if number > CHANGES / 3:
                a_third.set()

    writers = [threading.Thread(target=write, args=(number,)) for number in range(WRITERS)]
    for writer in writers:
        writer.start()
    if not a_third.wait(60):
        assert not failed, failed
        raise TimedOut("the writers do not get on")
    nodes.kill(killed)
    for writer in writers:
        writer.join(120)
        # A reply that never comes is in `failed` after 10 s, so this writer is only slow.
        if writer.is_alive():
            assert not failed, failed
            raise TimedOut("a writer has not finished within 120 s")
    assert not failed, failed
    nodes.start(killed)
    nodes.wait_ready()
    node = redis.Redis(host=nodes.address, port=nodes.port(killed, 3))
    for writer in range(WRITERS):
        found = [int(number) for number in node.lrange(f"list:{writer}", 0, -1)]
        assert found == list(range(CHANGES)), f"writer {writer}: {found}"
    assert dict(node.xrange("stream")) == entries, "the stream has other entries than the replies"
    print(f"{WRITERS * CHANGES} changes took effect once while the leader was killed")


def eval_in_time(client: redis.Redis, *arguments: object) -> object:
    """Repeats a script for which a busy machine was too slow. The node has applied nothing then."""
    for _ in range(3):
        try:
            return client.eval(*arguments)
        except redis.ResponseError as error:
            late = ("takes longer than", "ran longer than", "before the request was processed")
            if not any(text in str(error) for text in late):
                raise
    raise TimedOut("the script has exceeded its time limit three times")


def job() -> str:
    """Like a job of Laravel. See docs/limits.md for strings that differ in only a few bytes."""
    return json.dumps({"uuid": str(uuid.uuid4()), "data": "x" * 200, "id": uuid.uuid4().hex})


def large(nodes: Nodes) -> None:
    """Scripts that move and delete thousands of items, although others use the same queue."""
    client = redis.Redis(host=nodes.address, port=nodes.port(0, 3), socket_timeout=10)
    client.flushdb()
    for start in range(0, JOBS, 500):
        jobs = {job(): due for due in range(start, start + 500)}
        client.zadd("delayed", jobs)
    is_over, pushed = threading.Event(), []

    def push(ordinal: int) -> None:
        other = redis.Redis(host=nodes.address, port=nodes.port(ordinal, 3), socket_timeout=10)
        while not is_over.wait(0.005):
            other.rpush("queue", "new")
            pushed.append(ordinal)

    others = [threading.Thread(target=push, args=(ordinal,)) for ordinal in nodes.processes]
    for other in others:
        other.start()
    try:
        assert eval_in_time(client, MIGRATE, 3, "delayed", "queue", "notify", JOBS) == JOBS
    finally:
        is_over.set()
        for other in others:
            other.join(30)
    assert client.zcard("delayed") == 0 and client.llen("queue") == JOBS + len(pushed)
    keys = [f"job:{number}" for number in range(JOBS)]
    for start in range(0, JOBS, 500):
        client.mset(dict.fromkeys(keys[start : start + 500], "x"))
    assert eval_in_time(client, CLEAR, 0, "job:*") == JOBS and client.exists(*keys[:10]) == 0
    print(f"a script moved {JOBS} jobs while others pushed {len(pushed)}, and one deleted as many")
