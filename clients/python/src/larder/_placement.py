"""Which shard owns a key, so that the trouble of one shard does not reach the calls to another.

Any node serves any key, and a session is valid on all shards. So stale knowledge costs only that
isolation, and never a wrong result.
"""

import binascii
import logging
import math
from time import monotonic

from ._calls import Caller
from ._descriptors import is_uwsgi_master
from .errors import LarderError, Unavailable
from .v1 import shard_pb2

_log = logging.getLogger("larder")

_SLOTS = 16384
_PARTITIONS = 256
# Seconds between two listings while the client is used, and if a keyspace or a reply is missing.
_REFRESH, _RETRY = 30.0, 1.0
# Seconds for a listing. The node waits one of them for a silent shard.
_TIMEOUT = 3.0
# The most seconds that the first writes wait for the first listing.
_FIRST_WAIT = 0.1


def hash_slot(key: bytes) -> int:
    """The hash slot of Redis Cluster."""
    tag, closed, _ = key.partition(b"{")[2].partition(b"}")
    return binascii.crc_hqx(tag if tag and closed else key, 0) % _SLOTS


class Placement:
    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        # The shard of each partition, by keyspace. Empty with one shard.
        self._owners: dict[str, list[int]] = {}
        self._asked_at, self._pause = -math.inf, _REFRESH
        self._first_asked_at = math.inf
        self._listed = caller.runtime.Event()

    def shard_of(self, keyspace: str, key: bytes) -> int:
        """An unknown keyspace counts as one of shard 0."""
        owners = self._owners.get(keyspace or "default")
        return owners[hash_slot(key) * _PARTITIONS // _SLOTS] if owners else 0

    def _refresh(self, keyspace: str) -> None:
        """Lists the shards in the background, if it is time."""
        is_unknown = self._owners and (keyspace or "default") not in self._owners
        if (now := monotonic()) - self._asked_at > (_RETRY if is_unknown else self._pause):
            self._asked_at, self._first_asked_at = now, min(now, self._first_asked_at)
            self._caller.runtime.spawn(self._list, traced=False, essential=True)

    async def learn(self, keyspace: str, deadline: float) -> None:
        """Keeps the knowledge fresh, and waits a moment for the first listing."""
        self._refresh(keyspace)
        if not self._listed.is_set():
            # uWSGI forks without a hook that could wait, and a call in progress breaks its workers.
            now, longest = monotonic(), _TIMEOUT if is_uwsgi_master() else _FIRST_WAIT
            wait = min(self._first_asked_at + longest - now, (deadline - now) / 4)
            await self._caller.runtime.wait(self._listed, wait)

    async def _list(self) -> None:
        request = shard_pb2.ListShardsRequest()
        try:
            shards = (await self._caller.call("ListShards", request, monotonic() + _TIMEOUT)).shards
        except LarderError as error:
            self._pause = _RETRY if isinstance(error, Unavailable) else _REFRESH
            _log.debug("could not list the shards: %s", error)
        else:
            self._pause = _REFRESH
            self._caller.pool.is_sharded = len(shards) > 1
            self._owners = self._owners | _owners(shards) if len(shards) > 1 else {}
        self._listed.set()


def _owners(shards: list[shard_pb2.Shard]) -> dict[str, list[int]]:
    owners: dict[str, list[int]] = {}
    # A shard that does not answer may list a keyspace that has left it, or none at all.
    for shard in sorted(shards, key=lambda shard: shard.answers):
        for keyspace in shard.keyspaces:
            silent = next((one.number for one in shards if not one.answers), 0)
            of_keyspace = owners.setdefault(keyspace.name, [silent] * _PARTITIONS)
            for partition in keyspace.partitions or range(_PARTITIONS):
                of_keyspace[partition] = shard.number
    return owners
