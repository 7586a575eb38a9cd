"""Stampede protection: one client loads a missing key, and the others wait for its value.

A call reads the key, waits for its value or its lease, and then loads at most once. A load that
began after the call is fresh enough for its caller. If the key was written or deleted meanwhile,
the lease has ended, and the value is returned but not stored.
"""

import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Any

from ._cluster import Cluster
from ._deadline import DEADLINE
from ._values import Data, encode
from ._waitlist import Waitlist
from .errors import LarderError, Unavailable
from .operations import value_of
from .v1 import cache_pb2 as pb

_log = logging.getLogger("larder")

# A lease is renewed this many times within its duration.
_RENEWALS = 3
# The renewals end after this many leases, so that a loader that hangs does not block the key.
_MAX_LEASES = 10
# Seconds that one request for the lease waits at the node.
_REQUEST_TIMEOUT = 5.0
# The most seconds between the reads by which a waiting caller sees that the cluster is alive.
_READ_INTERVAL = 1.0


class Fill:
    """One call of `get_or_load`. `get` has the fill, and `store` has the key and the TTL."""

    def __init__(self, cluster: Cluster, get: pb.GetRequest, store: pb.SetRequest) -> None:
        self._cluster, self._get, self._store = cluster, get, store
        self._lease = get.fill.lease_ms / 1000
        # The value that the call has read. It may be due for a refresh.
        self._cached: bytes | None = None
        self._token = 0
        self._load_begun = math.inf

    async def get_or_load(self, load: Callable[[], Awaitable[Data]], fail_open: bool) -> bytes:
        try:
            try:
                if await self._read():
                    # A wait that ends with its deadline may have a live loader before it.
                    fail_open = fail_open and DEADLINE.get() is None
                    await self._wait()
            except Unavailable as error:
                if not fail_open or self._cached is not None:
                    raise
                _log.warning("loading %r without the cache: %s", self._get.key, error)
                return encode(await load())
            if self._token:
                return await self._load(load)
        except Exception:
            if self._cached is None:
                raise
            _log.warning("could not refresh %r", self._get.key, exc_info=True)
        finally:
            self._give_up()
        assert self._cached is not None, "the wait ends with a value or a token"
        return self._cached

    async def _read(self) -> bool:
        """Returns whether the key is missing, or due for a refresh."""
        cluster, get = self._cluster, self._get
        request = pb.GetRequest(key=get.key, keyspace=get.keyspace)
        response = await cluster.calls.call("Get", request, cluster.deadline())
        self._cached = value_of(response)
        is_due = response.HasField("ttl_ms") and response.ttl_ms < get.fill.refresh_ms
        return self._cached is None or is_due

    async def _wait(self) -> None:
        """Returns with the token or with a value."""
        cluster, runtime, deadline = self._cluster, self._cluster.runtime, DEADLINE.get()
        interval = min(cluster.timeout / 2, _READ_INTERVAL)
        first_error, failing_until = None, math.inf
        with cluster.waitlists.joined(self._get.SerializeToString(), self._end_lease) as waitlist:
            while True:
                replied, must_request = waitlist.next_reply(runtime.Event)
                if must_request:
                    job = partial(self._request_lease, waitlist, monotonic() + _REQUEST_TIMEOUT)
                    cluster.background.start(f"get the lease of {self._get.key!r}", job)
                pause = interval
                if deadline and deadline - monotonic() < 2 * interval:
                    pause = deadline - monotonic()
                await runtime.wait(replied, pause)
                self._token = waitlist.take_token()
                if self._token or self._cached is not None:
                    return
                if (error := waitlist.error) is None:
                    first_error = None
                elif not isinstance(error, Unavailable):
                    raise type(error)(*error.args)
                elif first_error is None:
                    first_error, failing_until = error, cluster.deadline()
                elif error is not first_error and monotonic() >= failing_until:
                    raise type(error)(*error.args)
                if deadline and monotonic() >= deadline:
                    message = f"the deadline passed while waiting for the load of {self._get.key!r}"
                    raise Unavailable(message, "DEADLINE_EXCEEDED", "DEADLINE_EXCEEDED")
                await self._read()
                if self._cached is not None:
                    return

    async def _request_lease(self, waitlist: Waitlist, deadline: float, _: float) -> None:
        # A copy, because a connection tells its calls apart by their requests.
        request, token, failure = pb.GetRequest(), 0, None
        request.CopyFrom(self._get)
        try:
            token = (await self._cluster.call_waiting("Get", request, deadline)).fill_token
        except LarderError as error:
            # With this reason, the node says that another client is still loading.
            failure = None if error.reason == "DEADLINE_EXCEEDED" else error
        except Exception as error:
            failure = LarderError(f"could not request the lease: {error!r}")
        if unwanted := waitlist.deliver(token, failure):
            self._end_lease(unwanted)

    async def _load(self, load: Callable[[], Awaitable[Data]]) -> bytes:
        cluster, token, loaded = self._cluster, self._token, self._cluster.runtime.Event()
        self._load_begun = monotonic()
        cluster.leases.add(self._give_up)
        try:
            cluster.runtime.spawn(partial(self._renew, token, loaded))
            self._store.value = value = encode(await load())
        finally:
            loaded.set()
        self._store.condition.fill_token = token
        stored = cluster.background.start(f"store {self._get.key!r}", self._store_value)
        self._token = 0
        await cluster.runtime.wait(stored, cluster.deadline() - monotonic())
        return value

    async def _renew(self, token: int, loaded: Any) -> None:
        cluster, lease = self._cluster, self._lease
        request = self._keep_request(token, lease_ms=self._get.fill.lease_ms)
        due = self._load_begun + lease / _RENEWALS
        while not await cluster.runtime.wait(loaded, due - monotonic()):
            if monotonic() - self._load_begun >= lease * _MAX_LEASES:
                _log.warning("the loader of %r has run for %d leases", request.key, _MAX_LEASES)
                return
            due = monotonic() + lease / _RENEWALS
            try:
                await cluster.calls.call("KeepFill", request, monotonic() + lease / 2)
            except Unavailable:
                continue
            except LarderError:
                return  # The lease has ended, or the node is too old to renew it.

    async def _store_value(self, deadline: float) -> None:
        try:
            await self._cluster.session.write("Set", self._store, deadline)
        except LarderError as error:
            if error.reason == "NOT_HELD":
                _log.debug("did not store %r: its lease has ended", self._get.key)
                return
            self._end_lease(self._store.condition.fill_token)
            raise

    def _give_up(self) -> None:
        self._cluster.leases.discard(self._give_up)
        token, self._token = self._token, 0
        if token and not self._cluster.is_inherited:
            self._end_lease(token)

    def _end_lease(self, token: int) -> None:
        """Lets the next client load at once."""
        what = f"end the lease of {self._get.key!r}, which expires instead"
        self._cluster.background.start(what, partial(self._send_end, token))

    async def _send_end(self, token: int, deadline: float) -> None:
        call, get = self._cluster.calls.call, self._get
        try:
            await call("KeepFill", self._keep_request(token, end=True), deadline)
        except LarderError as error:
            if error.reason == "NOT_HELD":
                return
            if error.code != "UNIMPLEMENTED":
                raise
            # At an older node, deleting the missing key ends its lease, whoever has it by now.
            if monotonic() - self._load_begun < self._lease:
                request = pb.TxnRequest(
                    keyspace=get.keyspace,
                    compares=[pb.Compare(key=get.key, exists=False)],
                    then=[pb.BatchOperation(delete=pb.DeleteRequest(key=get.key))],
                )
                await self._cluster.session.write("Txn", request, deadline)

    def _keep_request(self, token: int, **action: Any) -> pb.KeepFillRequest:
        get = self._get
        return pb.KeepFillRequest(key=get.key, keyspace=get.keyspace, fill_token=token, **action)
