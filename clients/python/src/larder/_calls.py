"""The attempts of one call.

Every request that gets here can be repeated: it only reads, is idempotent, or has a sequence number
in a session. So a failed attempt is followed by another one, until the deadline. Each attempt
may use all the time that is left: `_monitor` ends those that are stuck.

Once an attempt of a write may have been applied, only a reply from the state machine proves the
outcome. Any other error leaves the outcome unknown, even if it says `applied` = NO.
"""

import random
from time import monotonic
from typing import Any

from . import _fork
from ._connection import Connection, Purpose
from ._monitor import monitor
from ._pool import CONNECT_STAGGER, Pool
from ._runtime import Runtime
from ._settings import Settings
from ._status import BROKEN, is_busy, is_node_failure, is_timeout, may_be_of_other_shard
from .errors import Applied, LarderError, OutcomeUnknown, Unavailable

# Seconds. A retry that has less time could only make the outcome unknown.
_LEAST_ATTEMPT = 0.1
# Seconds between attempts, doubled after each round through the endpoints.
_FIRST_BACKOFF, _MAX_BACKOFF = 0.02, 0.5
# Seconds between the checks of a call that waits for a fork.
_FORK_POLL = 0.005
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

    def __init__(self, settings: Settings, runtime: Runtime, purpose: Purpose) -> None:
        self.settings, self.runtime = settings, runtime
        self.pool = Pool(settings, runtime, purpose)
        self._is_monitored = False

    def connection(self) -> Connection:
        connection = self.pool.connection()
        if not self._is_monitored:
            self._is_monitored = True
            monitor(self.pool)
        return connection

    async def call(self, method: str, request: Any, deadline: float, writes: bool = False) -> Any:
        # Most calls need no `Attempts`, which would cost a Get several percent.
        attempts, retries = None, 0
        while True:
            if (connection := self.pool.ready) is None or (now := monotonic()) >= deadline:
                attempts = attempts or Attempts(self, deadline, writes)
                connection, now = await attempts.connect(), monotonic()
            if now < _fork.paused_until:
                await self.runtime.sleep(_FORK_POLL)
                continue
            try:
                connection.calls[id(request)] = method, request, now, retries
                response = await self.runtime.call(
                    connection.methods[method], request, deadline - now, connection.metadata
                )
                connection.failing_since, connection.has_replied = 0, True
                return response
            except BaseException as cause:
                if (error := connection.translate(cause)) is None:
                    self.pool.abandoned(connection, now)
                    raise
            finally:
                connection.calls.pop(id(request), None)
            retries += connection.is_closed
            attempts = attempts or Attempts(self, deadline, writes)
            await attempts.failed(connection, error, now)


class Attempts:
    """Decides what follows a failed attempt. Its methods raise the call's final error."""

    def __init__(self, caller: Caller, deadline: float, writes: bool = False) -> None:
        self.caller, self._deadline, self._writes = caller, deadline, writes
        self._least_attempt = min(_LEAST_ATTEMPT, (deadline - monotonic()) / 10)
        self.count = 0
        # The latest error of an attempt that may have been applied.
        self._unknown: LarderError | None = None

    async def connect(self) -> Connection:
        """A connection whose node has replied, so that an unreachable node never gets a write."""
        pool = self.caller.pool
        while monotonic() < self._deadline:
            try:
                connection = self.caller.connection()
            except LarderError as error:
                raise self._conclude(error) from None
            if connection is pool.ready:
                return connection
            end = min(connection.opened_at + CONNECT_STAGGER, self._deadline)
            await self.caller.runtime.wait(connection.settled, end - monotonic())
            if pool.ready is None and not pool.is_closed:
                message = f"{connection.endpoint} has not replied"
                silence = LarderError(message, BROKEN, "DEADLINE_EXCEEDED")
                await self._back_off(connection.failure or silence)
        endpoints = ", ".join(self.caller.settings.endpoints)
        message = f"the deadline passed before a request to {endpoints} was sent; allow more time"
        raise self._conclude(Unavailable(message, "DEADLINE_EXCEEDED", "DEADLINE_EXCEEDED"))

    async def failed(self, connection: Connection, error: LarderError, sent_at: float) -> None:
        """Returns when the next attempt may begin."""
        if self._writes and error.applied is Applied.UNKNOWN:
            self._unknown = error
        has_old_token = (
            error.code == "UNAUTHENTICATED" and connection.token != self.caller.settings.token()
        )
        if is_timeout(error):
            self.caller.pool.abandoned(connection, sent_at)
        elif self.caller.pool.is_sharded and may_be_of_other_shard(error):
            connection.needs_probe = True
        elif is_node_failure(error) or has_old_token:
            self.caller.pool.discard(connection, error)
        elif not is_busy(error):
            raise self._conclude(error) from None
        await self._back_off(error)

    async def _back_off(self, error: LarderError) -> None:
        rounds = self.count // len(self.caller.settings.endpoints)
        self.count += 1
        pause = min(_FIRST_BACKOFF * 2 ** min(rounds, 16), _MAX_BACKOFF) * random.uniform(0.2, 1)
        if monotonic() + pause + self._least_attempt < self._deadline:
            await self.caller.runtime.sleep(pause)
            return
        message = f"no node served the call in time ({self.count} attempts): {error}"
        if error.reason == BROKEN:
            message += "; check the endpoints, the TLS settings, and that the nodes are ready"
        reason = "UNREACHABLE" if error.reason == BROKEN else error.reason
        raise self._conclude(Unavailable(message, reason, error.code)) from None

    def _conclude(self, error: LarderError) -> LarderError:
        if self._unknown is None or error.reason in _OUTCOMES:
            if self._writes:
                return error
            return type(error)(str(error), error.reason, error.code, Applied.NO)
        then = "" if error is self._unknown else f", and then: {error}"
        return OutcomeUnknown(
            "the write may have been applied, so read the key before writing again: "
            f"{self._unknown}{then}",
            "OUTCOME_UNKNOWN",
            "UNKNOWN",
        )
