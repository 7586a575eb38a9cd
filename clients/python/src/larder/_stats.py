"""What a client and a near cache count."""

from dataclasses import dataclass


@dataclass(frozen=True)
class LoadStats:
    """The counts of `get_or_load`, `get_or_load_many` and `cached`, in all keyspaces."""

    hits: int
    """Keys that the first read has found."""
    misses: int
    """Keys that it has not found, or that it has skipped because their shard was away."""
    loads: int
    """Calls of a loader."""
    load_errors: int
    """Those that have raised."""


@dataclass(frozen=True)
class NearStats:
    """How often a near cache could answer."""

    hits: int
    """Reads that needed no network."""
    misses: int
    """Reads that went to the cluster."""
    bytes: int
    """Counted bytes of keys and values."""


@dataclass(slots=True)
class Counters:
    """CPython switches no thread within the `+=` of a field."""

    hits: int = 0
    misses: int = 0
    loads: int = 0
    load_errors: int = 0
