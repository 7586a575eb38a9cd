"""The attempts of one call.

Every request that gets here can be repeated: it only reads, is idempotent, or has a sequence number
in a session. So a failed attempt is followed by another one, until the deadline.

Once an attempt of a write may have been applied, only a reply from the state machine proves the
outcome. Any other error leaves the outcome unknown, even if it says `applied` = NO.
"""

import random
from time import monotonic
from typing import Any

import grpc

from ._pool import Connection, Pool
from ._runtime import Runtime
from ._settings import Settings
from ._status import BROKEN, from_rpc, is_busy, is_node_failure
from .errors import Applied, LarderError, OutcomeUnknown, Unavailable

# Seconds. An attempt that has less time could only make the outcome unknown.
_LEAST_ATTEMPT = 0.1
# The most seconds for a first attempt, so that a long timeout does not delay a failover.
_FIRST_ATTEMPT = 5.0
# Seconds between attempts, doubled after each round through the endpoints.
_FIRST_BACKOFF, _MAX_BACKOFF = 0.02, 0.5
# The errors that a session stores as the outcome of a write.
_OUTCOMES = {
    "ANSWER_TOO_LARGE",
    "CONDITION_FAILED",
    "HASH_TOO_LARGE",
    "HELD",
    "NO_ROOM",
    "NOT_A_NUMBER",
    "NOT_HELD",
    "OUT_OF_RANGE",
    "WRONG_TYPE",
}


class Caller:
    """Makes calls through one pool."""

    def __init__(self, settings: Settings, runtime: Runtime, health: bool = True) -> None:
        self.settings, self.runtime = settings, runtime
        self.pool = Pool(settings, runtime, health)
        self.first_attempt = min(settings.timeout / 2, _FIRST_ATTEMPT)

    async def call(self, method: str, request: Any, deadline: float, writes: bool = False) -> Any:
        # Most calls need no `Attempts`, which would cost a Get several percent.
        attempts, longest = None, self.first_attempt
        while True:
            if (connection := self.pool.ready) is None:
                attempts = attempts or Attempts(self, deadline, writes)
                connection = await attempts.connect()
            # Half of the time is saved for another node.
            limit = deadline - monotonic()
            if limit > 2 * _LEAST_ATTEMPT:
                limit = min(limit / 2, longest)
            try:
                return await self.runtime.call(
                    connection.methods[method], request, limit, connection.metadata
                )
            except (grpc.RpcError, LarderError) as error:
                failure = error
            attempts = attempts or Attempts(self, deadline, writes)
            await attempts.failed(connection, failure)
            # A large value may need more time.
            longest += self.first_attempt


class Attempts:
    """Decides what follows a failed attempt. Its methods raise the call's final error."""

    def __init__(self, caller: Caller, deadline: float, writes: bool = False) -> None:
        self._caller, self._deadline, self._writes = caller, deadline, writes
        self._count = 0
        # The latest error of an attempt that may have been applied.
        self._unknown: LarderError | None = None

    async def connect(self) -> Connection:
        """A connection whose node has replied, so that an unreachable node never gets a write."""
        pool = self._caller.pool
        while True:
            try:
                connection = pool.connection()
            except LarderError as error:
                raise self._conclude(error) from None
            if connection is pool.ready:
                return connection
            limit = min(pool.connect_timeout(), self._deadline - monotonic())
            try:
                await self._caller.runtime.call(connection.check_health, b"", limit, None)
            except (grpc.RpcError, LarderError) as error:
                failure = _translate(error, connection)
                if is_node_failure(failure):
                    pool.discard(connection)
                    await self._back_off(failure)
                    continue
            pool.has_replied(connection)
            return connection

    async def failed(self, connection: Connection, cause: Exception) -> None:
        """Returns when the next attempt may begin."""
        error = _translate(cause, connection)
        if self._writes and error.applied is Applied.UNKNOWN:
            self._unknown = error
        has_old_token = (
            error.code == "UNAUTHENTICATED" and connection.token != self._caller.settings.token()
        )
        if is_node_failure(error) or has_old_token:
            self._caller.pool.discard(connection)
        elif not is_busy(error):
            raise self._conclude(error) from None
        await self._back_off(error)

    async def _back_off(self, error: LarderError) -> None:
        rounds = self._count // len(self._caller.settings.endpoints)
        self._count += 1
        pause = min(_FIRST_BACKOFF * 2 ** min(rounds, 16), _MAX_BACKOFF) * random.uniform(0.2, 1)
        least = min(_LEAST_ATTEMPT, self._caller.settings.timeout / 10)
        if monotonic() + pause + least < self._deadline:
            await self._caller.runtime.sleep(pause)
            return
        message = f"no node served the call in time ({self._count} attempts): {error}"
        if error.reason == BROKEN:
            message += "; check the endpoints, the TLS settings, and that the nodes are ready"
        reason = "UNREACHABLE" if error.reason == BROKEN else error.reason
        raise self._conclude(Unavailable(message, reason, error.code)) from None

    def _conclude(self, error: LarderError) -> LarderError:
        if self._unknown is None or error.reason in _OUTCOMES:
            if not self._writes:
                error.applied = Applied.NO
            return error
        then = "" if error is self._unknown else f", and then: {error}"
        return OutcomeUnknown(
            "the write may have been applied, so read the key before writing again: "
            f"{self._unknown}{then}",
            "OUTCOME_UNKNOWN",
            "UNKNOWN",
            Applied.UNKNOWN,
        )


def _translate(error: Exception, connection: Connection) -> LarderError:
    return error if isinstance(error, LarderError) else from_rpc(error, connection.endpoint)
