"""What a generator hands to the sweep."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, replace

from harness.installation import Node
from traffic import Traffic

#: The clients that send a request at once and do not read the replies.
STALLED_CLIENTS = 30
#: Many limits are near 1,000, and a refused request shows little. So no case skips that size.
MIDDLE_SIZE, FULL_SIZE = 1000, 5000


@dataclass(frozen=True)
class Case:
    """One way to amplify one row."""

    row: str
    #: The request. `{n}` stands for its size.
    text: str
    #: The fixture under key `1`.
    fixture: str
    #: Makes the request of a size, and returns the function that starts its clients. The arguments
    #: of that function are the node, the number of clients, and whether these read.
    build: Callable[[int], Callable[[Node, int, bool], Traffic]]
    #: How the request amplifies. Findings are grouped by it.
    way: str
    writes: bool
    #: Whether the default run prefers the case; see `Plan.selection` and `plan.sampled`.
    is_core: bool = False
    #: Whether the request goes to another node than the leader of its keyspace.
    takes_detour: bool = False
    is_stalled: bool = False
    #: Where the size starts. It is higher if a fixed cost would hide the growth.
    first_size: int = 2

    @property
    def has_size(self) -> bool:
        return "{n}" in self.text

    def with_detour(self, is_core: bool = False) -> "Case":
        return replace(self, takes_detour=True, is_core=is_core)

    @property
    def rank(self) -> int:
        """A hash for samples, so that a new row does not change the selection for other rows."""
        name = f"{self.text} {self.fixture} {self.takes_detour} {self.is_stalled}"
        return int.from_bytes(hashlib.sha256(name.encode()).digest()[:4])
