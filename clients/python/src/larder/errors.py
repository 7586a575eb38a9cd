"""Errors, grouped by what the caller does next. Each says whether the write was applied."""

import enum
from collections.abc import Sequence


class Applied(enum.Enum):
    """Whether a write that failed was applied."""

    NO = "NO"
    YES = "YES"
    UNKNOWN = "UNKNOWN"


class LarderError(Exception):
    """A call failed.

    `reason` is a constant such as `NO_ROOM`, and `code` is the name of the gRPC status code.
    `applied` is always `Applied.NO` for a read.
    """

    def __init__(
        self, message: str, reason: str = "", code: str = "", applied: Applied = Applied.NO
    ) -> None:
        self.reason, self.code, self.applied = reason, code, Applied(applied)
        # Celery rebuilds an error from its `args`, as JSON.
        super().__init__(message, reason, code, self.applied.value)

    def __str__(self) -> str:
        return str(self.args[0])


class Unavailable(LarderError):
    """No node served the call in time. Nothing was applied, so a retry is safe."""


class OutcomeUnknown(LarderError):
    """The write may have been applied, or may still be. Read the key before writing again."""

    def __init__(
        self,
        message: str,
        reason: str = "",
        code: str = "",
        applied: Applied = Applied.UNKNOWN,
    ) -> None:
        super().__init__(message, reason, code, applied)


class ConditionFailed(LarderError):
    """The condition of a write did not hold."""


class LockHeld(LarderError):
    """Another client held the lock for the whole wait."""


class LockLost(LarderError):
    """The lease ended before the lock was released, so another client may have held the lock."""


class Compacted(LarderError):
    """The changes after a watch's position are gone. Watch again with `present=True`."""


class BatchFailed(LarderError):
    """Operations of a batch failed. `results` has the result or the error of each operation.

    `applied` is YES if some writes were applied and no outcome is unknown.
    """

    results: Sequence[object] = ()
