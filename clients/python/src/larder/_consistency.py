"""How fresh a read must be."""

from dataclasses import dataclass
from typing import Literal

from ._values import Duration, milliseconds
from .v1 import cache_pb2 as pb


@dataclass(frozen=True, kw_only=True)
class Local:
    """The consistency `local`, with a bound on how stale the node's state may be."""

    min_version: int = 0
    """The node waits until it has applied the write that returned this version."""
    max_staleness: Duration | None = None
    """The node must have all writes that were acknowledged this long ago."""


Consistency = Literal["linearizable", "lease", "local"] | Local


def read_options(consistency: Consistency) -> pb.ReadOptions | None:
    """None for the default."""
    match consistency:
        case "linearizable":
            return None
        case "lease":
            return pb.ReadOptions(consistency=pb.CONSISTENCY_LEASE)
        case "local":
            return pb.ReadOptions(consistency=pb.CONSISTENCY_LOCAL)
        case Local(min_version=version, max_staleness=staleness):
            return pb.ReadOptions(
                consistency=pb.CONSISTENCY_LOCAL,
                min_revision=version,
                # On the wire, 0 means "no bound".
                max_staleness_ms=0 if staleness is None else milliseconds(staleness) or 1,
            )
    raise ValueError(f"{consistency!r} is not linearizable, lease or local")


def needs_quorum(options: pb.ReadOptions) -> bool:
    return bool(options.consistency != pb.CONSISTENCY_LOCAL)
