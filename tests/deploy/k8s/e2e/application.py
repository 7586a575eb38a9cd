"""An application with stock grpcio and redis-py clients, which know only the Service's address.

    python -m e2e.application HOST POD_IP MEMBER TAG stock|manual

It connects until both clients have reached this pod. Then each writes new keys, and prints the
protocol, the key and the time of each acknowledged write. It ends with its standard input.
"""

import itertools
import os
import re
import sys
import threading
import time
from pathlib import Path

import grpc
import redis
from larder.v1 import cache_pb2, cache_pb2_grpc

MANUAL = Path(__file__).parents[4] / "docs" / "failures.md"
DEADLINE = 2.0  # seconds for a gRPC call
PAUSE = 0.05  # seconds between two writes
ATTEMPTS = 100  # connections until one must have reached the pod


def clients(host: str, token: str, settings: str) -> tuple[redis.Redis, grpc.Channel]:
    """Clients without any option, or those of the manual for a silent node."""
    if settings == "stock":
        return redis.Redis(host, password=token), grpc.insecure_channel(f"{host}:7400")
    (block,) = re.findall(r"```python\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    names: dict = {"grpc": grpc, "redis": redis, "host": host, "token": token}
    exec(block, names)
    return names["cache"], names["channel"]


def main() -> None:
    host, address, member, tag, settings = sys.argv[1:]
    token = os.environ["LARDER_PASSWORD"]
    metadata = [("authorization", f"Bearer {token}")]

    def redis_client() -> redis.Redis:
        for _ in range(ATTEMPTS):
            cache, _ = clients(host, token, settings)
            if cache.client_info()["laddr"] == f"{address}:6379":
                return cache
            cache.close()
        sys.exit(f"the Service sends no Redis client to {address}")

    def grpc_client() -> cache_pb2_grpc.CacheStub:
        for _ in range(ATTEMPTS):
            _, channel = clients(host, token, settings)
            stub = cache_pb2_grpc.CacheStub(channel)
            reply = stub.Get(cache_pb2.GetRequest(key=b"any"), metadata=metadata, timeout=10)
            if reply.header.node.name == member:
                return stub
            channel.close()
        sys.exit(f"the Service sends no gRPC client to {address}")

    cache, stub = redis_client(), grpc_client()

    def grpc_set(key: bytes, value: bytes) -> None:
        stub.Set(cache_pb2.SetRequest(key=key, value=value), metadata=metadata, timeout=DEADLINE)

    def write(protocol: str, store) -> None:
        for number in itertools.count():
            key = f"{tag}:{member}:{protocol}:{number}"
            try:
                store(key.encode(), key.encode())
            except (grpc.RpcError, redis.RedisError) as error:
                reason = error.details() if isinstance(error, grpc.RpcError) else repr(error)
                os.write(2, f"{time.monotonic():.2f} {protocol}: {reason}\n".encode())
            else:
                os.write(1, f"{protocol} {key} {time.monotonic()}\n".encode())
            time.sleep(PAUSE)

    for arguments in (("redis", cache.set), ("grpc", grpc_set)):
        threading.Thread(target=write, args=arguments, daemon=True).start()
    sys.stdin.read()
    # The writers may be inside a call.
    os._exit(0)


if __name__ == "__main__":
    main()
