"""The Python client of Larder: `larder.connect()`, or `larder.aio.connect()` for asyncio."""

from . import aio
from ._blocking import Client, Lock, Stream, connect
from ._settings import Options
from ._streams import Change, Position
from .errors import (
    Applied,
    BatchFailed,
    Compacted,
    ConditionFailed,
    LarderError,
    LockHeld,
    LockLost,
    OutcomeUnknown,
    Unavailable,
)
from .operations import Compare, Delete, Entry, Get, Increment, Operation, Set, TxnResult

__all__ = [
    "Applied",
    "BatchFailed",
    "Change",
    "Client",
    "Compacted",
    "Compare",
    "ConditionFailed",
    "Delete",
    "Entry",
    "Get",
    "Increment",
    "LarderError",
    "Lock",
    "LockHeld",
    "LockLost",
    "Operation",
    "Options",
    "OutcomeUnknown",
    "Position",
    "Set",
    "Stream",
    "TxnResult",
    "Unavailable",
    "aio",
    "connect",
]
