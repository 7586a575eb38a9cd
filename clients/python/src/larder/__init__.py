"""The Python client of Larder: `larder.connect()`, or `larder.aio.connect()` for asyncio."""

from . import aio
from ._blocking import Client, Lock, NearCache, Stream, connect
from ._cached import CachedFunction
from ._collections import HashKey, ListKey, SetKey, SortedSetKey
from ._consistency import Local
from ._deadline import deadline
from ._settings import Options
from ._stats import LoadStats, NearStats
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
from .operations import (
    Compare,
    Delete,
    Entry,
    Get,
    GetAndTouch,
    Increment,
    Move,
    Operation,
    Set,
    Touch,
    TxnResult,
)

__all__ = [
    "Applied",
    "BatchFailed",
    "CachedFunction",
    "Change",
    "Client",
    "Compacted",
    "Compare",
    "ConditionFailed",
    "Delete",
    "Entry",
    "Get",
    "GetAndTouch",
    "HashKey",
    "Increment",
    "LarderError",
    "ListKey",
    "LoadStats",
    "Local",
    "Lock",
    "LockHeld",
    "LockLost",
    "Move",
    "NearCache",
    "NearStats",
    "Operation",
    "Options",
    "OutcomeUnknown",
    "Position",
    "Set",
    "SetKey",
    "SortedSetKey",
    "Stream",
    "Touch",
    "TxnResult",
    "Unavailable",
    "aio",
    "connect",
    "deadline",
]
