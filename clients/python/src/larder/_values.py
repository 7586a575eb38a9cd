"""Keys, values, names and durations, as the application passes them."""

import math
from datetime import timedelta

Data = bytes | str
"""A key or a value. Text is stored as UTF-8."""
Duration = float | timedelta
"""A number counts seconds."""

# The longest timeout. Infinity would overflow the timers of threads and of gRPC.
MAX_SECONDS = 1e6
# The limit `ttl_ms`.
MAX_TTL_MS = 100 * 366 * 24 * 3600 * 1000


def encode(data: Data) -> bytes:
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    # protobuf would take None as an empty value.
    raise TypeError(f"a key or a value is bytes or str, not {type(data).__name__}")


def seconds(duration: Duration) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not hasattr(duration, "__float__"):
        raise TypeError(f"a duration is a number of seconds or a timedelta, not {duration!r}")
    return duration


def milliseconds(duration: Duration) -> int:
    return math.ceil(seconds(duration) * 1000)


def ttl_ms(ttl: Duration | None) -> int | None:
    if ttl is not None and not 0 < seconds(ttl) <= MAX_TTL_MS / 1000:
        raise ValueError(f"the TTL is {ttl}; give one above 0 and up to 100 years, or None")
    return None if ttl is None else milliseconds(ttl)


def keyspace_name(name: str) -> str:
    if not isinstance(name, str):
        raise TypeError(f'the name of a keyspace is a str, not {type(name).__name__}; use "{name}"')
    return name
