"""redis-py's client of Redis Cluster: writes while the leader dies, then what programs use."""

import os

import redis
from redis.cluster import ClusterNode, LoadBalancingStrategy, RedisCluster

nodes = [node.rsplit(":", 1) for node in os.environ["REDIS_NODES"].split(",")]
client = RedisCluster(startup_nodes=[ClusterNode(host, int(port)) for host, port in nodes])

# The test kills the leader after "ready", and sets this key when there is a new one.
written, failed, killed = [], 0, False
while not killed:
    key = f"key:{len(written)}"
    try:
        client.set(key, key.upper(), ex=3600)
        written.append(key)
        killed = client.exists("leader-killed")
    except redis.RedisError:
        failed += 1
    if len(written) == 100:
        print("ready", flush=True)

with client.pipeline() as pipe:
    for key in written:
        pipe.get(key)
    assert pipe.execute() == [key.upper().encode() for key in written]
assert set(client.scan_iter("key:*", count=100)) == {key.encode() for key in written}
assert client.mget_nonatomic("key:0", "none") == [b"KEY:0", None]

with client.pipeline(transaction=True) as pipe:
    pipe.incr("visits").expire("visits", 60)
    assert pipe.execute() == [1, True]
with client.pipeline(transaction=True) as pipe:
    pipe.watch("visits")
    client.incr("visits")
    pipe.multi()
    pipe.set("visits", 0)
    try:
        pipe.execute()
        raise AssertionError("EXEC did not notice the change")
    except redis.WatchError:
        pass

lock = client.lock("work", timeout=30)
assert lock.acquire(blocking=False) and not client.lock("work").acquire(blocking=False)
lock.release()
assert client.xadd("events", {"kind": "login"}) and len(client.xread({"events": 0})) == 1
assert client.zadd("points", {"ann": 1}) and client.zunion(["points"]) == [b"ann"]
assert client.object("encoding", "visits") == b"int"

any_node = LoadBalancingStrategy.ROUND_ROBIN
reader = RedisCluster(startup_nodes=client.get_nodes(), load_balancing_strategy=any_node)
client.set("fresh", 1)
assert all(reader.get("fresh") == b"1" for _ in range(20))

listener = client.pubsub()
listener.subscribe("news")
assert listener.get_message(timeout=30)["type"] == "subscribe"
client.publish("news", "hello")
assert listener.get_message(timeout=30)["data"] == b"hello"

used = "pipeline, SCAN, MULTI, WATCH, lock, streams, reads of replicas, messages"
print(f"kept {len(written)} writes, {failed} failed; {used}")
