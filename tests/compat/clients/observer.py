"""The scenarios' own client. It uses generated stubs, so that no library checks its own work."""

from collections.abc import Callable
from functools import partial

import grpc
from harness.timeouts import eventually

from larder.v1 import cache_pb2 as pb
from larder.v1 import cache_pb2_grpc, lock_pb2, lock_pb2_grpc

HOUR_MS = 3_600_000  # a TTL that no scenario outlasts
TIMEOUT = 60.0  # seconds for an RPC
CLEANUP_LIMIT = 30.0  # seconds for a library to free a lock or a lease in the background


class Observer:
    def __init__(self, endpoint: str):
        self.channel = grpc.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)])
        self.cache = cache_pb2_grpc.CacheStub(self.channel)
        self.locks = lock_pb2_grpc.LocksStub(self.channel)

    def set(self, key: str, value: str, ttl_ms: int | None = None) -> None:
        request = pb.SetRequest(key=key.encode(), value=value.encode(), ttl_ms=ttl_ms)
        self.cache.Set(request, TIMEOUT)

    def delete(self, key: str) -> None:
        self.cache.Delete(pb.DeleteRequest(key=key.encode()), TIMEOUT)

    def prepare(self, prefix: str) -> None:
        """Writes the keys of the drivers' calls. `missing` and `lock` stay unused."""
        elements = [pb.Element(value=value) for value in (b"a", b"b", b"c")]
        contents = {
            "value": {"value": b"1"},
            "counter": {"value": b"0"},
            "stale": {"value": b"old", "ttl_ms": HOUR_MS // 2},
            "hash": {"hash": pb.Hash(fields=[pb.HashField(name=b"a", value=b"1")])},
            "list": {"elements": pb.Elements(type=pb.ELEMENTS_TYPE_LIST, elements=elements)},
            "set": {"elements": pb.Elements(type=pb.ELEMENTS_TYPE_SET, elements=elements)},
            "scores": {
                "elements": pb.Elements(type=pb.ELEMENTS_TYPE_SORTED_SET, elements=elements)
            },
        }
        writes = [
            pb.BatchOperation(set=pb.SetRequest(key=(prefix + name).encode(), **content))
            for name, content in contents.items()
        ]
        self.cache.Txn(pb.TxnRequest(then=writes), TIMEOUT)

    def data(self, prefix: str) -> dict[str, object]:
        """The content of each key, by its name after the prefix."""
        request = pb.ScanRequest(prefix=prefix.encode(), elements=True)
        return {
            entry.key.decode().removeprefix(prefix): content(entry)
            for chunk in self.cache.Scan(request, TIMEOUT)
            for entry in chunk.entries
        }

    def lock(self, name: str) -> Callable[[], object]:
        """Takes a lock that is free. Returns the function that releases it."""
        address = {"name": name.encode()}
        token = self.locks.Lock(lock_pb2.LockRequest(ttl_ms=HOUR_MS, **address), TIMEOUT).token
        return partial(self.locks.Unlock, lock_pb2.UnlockRequest(token=token, **address), TIMEOUT)

    def lease(self, key: str) -> Callable[[], object]:
        """Takes the fill lease of a missing key. Returns the function that ends it."""
        request = pb.GetRequest(key=key.encode(), fill=pb.Fill(lease_ms=HOUR_MS))
        assert self.cache.Get(request, TIMEOUT).fill_token
        return partial(self.delete, key)

    def await_free_lock(self, name: str) -> None:
        """A place that is left in the queue gets the lock, so this waits for an empty queue too."""
        release = eventually(f"the release of {name}", lambda: self.lock(name), CLEANUP_LIMIT)
        release()

    def await_no_lease(self, key: str, keyspace: str = "") -> None:
        """Waits until another client may load the key, or a load has stored it for 30 days."""
        fill = pb.Fill(lease_ms=1, refresh_ms=HOUR_MS)
        request = pb.GetRequest(key=key.encode(), keyspace=keyspace, fill=fill)

        def has_ended() -> bool:
            reply = self.cache.Get(request, CLEANUP_LIMIT)
            return bool(reply.fill_token) or not 0 < reply.ttl_ms <= 24 * HOUR_MS

        eventually(f"the end of the fill lease of {key}", has_ended, CLEANUP_LIMIT)

    def __enter__(self) -> "Observer":
        return self

    def __exit__(self, *_) -> None:
        self.channel.close()


def content(entry: pb.Entry) -> object:
    elements = [(element.value, element.score) for element in entry.elements.elements]
    if entry.elements.type == pb.ELEMENTS_TYPE_SET:
        elements.sort()
    return entry.value or elements or {field.name: field.value for field in entry.hash.fields}
