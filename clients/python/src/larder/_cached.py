"""The types of the functions that `cached` returns."""

from collections.abc import Coroutine
from typing import Any, ParamSpec, Protocol, TypeVar

P = ParamSpec("P")
T_co = TypeVar("T_co", covariant=True)


class _Keyed(Protocol):
    __name__: str

    def key(self, *args: Any, **kwargs: Any) -> str:
        """The key of a call with these arguments. Those that the key lacks may be left out."""

    def __get__(self, instance: object, owner: type | None = None) -> Any: ...


class CachedFunction(_Keyed, Protocol[P, T_co]):
    """A function that the blocking client caches."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T_co: ...

    def invalidate(self, *args: Any, **kwargs: Any) -> bool:
        """Deletes `key(...)`, and returns whether it existed. A running load is not stored."""


class CachedCoroutine(_Keyed, Protocol[P, T_co]):
    """A function that the asyncio client caches."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T_co]: ...

    async def invalidate(self, *args: Any, **kwargs: Any) -> bool:
        """Deletes `key(...)`, and returns whether it existed. A running load is not stored."""
