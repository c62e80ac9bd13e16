"""What a method gets when it calls another command or query of its class."""

from collections.abc import Coroutine
from typing import Any

from raftkit_core.replicated.calls import Call


class Done[T](Call[T]):
    """A finished call. A method gets it when it calls another command or query of its class, which runs at once.

    Truth tests, ``==``, lookups and formatting use the result, so a forgotten ``.result()`` does not make them wrong.
    """

    is_read = False
    """Whether the method has used the result. It is checked, because ``is None`` cannot be intercepted."""

    def __init__(self, value: T) -> None:
        self._value = value
        self._is_begun = True
        self._running = None

    def result(self, timeout: float | None = None) -> T:
        self.is_read = True
        return self._value

    async def _run(self) -> T:
        return self.result()

    def _coroutine(self) -> Coroutine[Any, Any, T]:
        self._running = self._running or self._run()
        return self._running

    def __bool__(self) -> bool:
        return bool(self.result())

    def __eq__(self, other: object) -> bool:
        return bool(self.result() == (other.result() if isinstance(other, Done) else other))

    def __hash__(self) -> int:
        return hash(self.result())

    def __repr__(self) -> str:
        return repr(self.result())

    def __str__(self) -> str:
        return str(self.result())

    def __format__(self, spec: str, /) -> str:
        return format(self.result(), spec)


class LegacyDone[T](Done[T]):
    """A finished call under the rules of releases up to 0.1.13, in which it is a plain object: it is true whatever
    its result, and equal only to itself."""

    __eq__ = object.__eq__
    __hash__ = object.__hash__
    __repr__ = object.__repr__
    __str__ = object.__str__
    __format__ = object.__format__

    def __bool__(self) -> bool:
        return True
