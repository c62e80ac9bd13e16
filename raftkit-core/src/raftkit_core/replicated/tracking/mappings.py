"""Change-tracking forms of ``defaultdict``, ``Counter`` and ``OrderedDict``. Their copies have the original types."""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from operator import eq
from typing import Any, SupportsIndex

from raftkit_core.replicated.encoding.values import UserValue
from raftkit_core.replicated.tracking.containers import LendingDict, StateDict, stored_key


class StateCounter(Counter[UserValue], StateDict):
    """The methods of ``Counter`` make all their changes through those of ``StateDict``."""

    def __new__(cls, /, *args: UserValue, **kwargs: UserValue) -> Any:
        return Counter(*args, **kwargs)

    def __repr__(self) -> str:
        return repr(self.copy())

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        return Counter, (dict(self),)


class _DictSubclassProxy(LendingDict):
    """Stands in for a subclass of dict that is written in C, and that therefore cannot be a base class here."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(self.copy())

    def __or__(self, other: UserValue) -> Any:
        return self.copy() | other

    def __ror__(self, other: UserValue) -> Any:
        return other | self.copy()

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        return self.copy().__reduce__()


class StateDefaultDict(_DictSubclassProxy):
    __slots__ = ()

    def __new__(cls, /, *args: UserValue, **kwargs: UserValue) -> Any:
        return defaultdict(*args, **kwargs)

    @property
    def default_factory(self) -> Callable[[], UserValue] | None:
        return self.entries.default_factory

    def copy(self) -> defaultdict[UserValue, UserValue]:
        return defaultdict(self.default_factory, self.items())


class StateOrderedDict(_DictSubclassProxy):
    __slots__ = ()

    def __new__(cls, /, *args: UserValue, **kwargs: UserValue) -> Any:
        return OrderedDict(*args, **kwargs)

    def copy(self) -> OrderedDict[UserValue, UserValue]:
        return OrderedDict(self.items())

    def move_to_end(self, key: UserValue, last: bool = True) -> None:
        if key not in self:
            raise KeyError(key)
        for each in self._lent_keys(iter([stored_key(self, key)])) if last else [each for each in self if each != key]:
            self[each] = self.pop(each)

    def popitem(self, last: bool = True) -> tuple[UserValue, UserValue]:
        if last or not self:
            return super().popitem()
        key = next(iter(self))
        return key, self.pop(key)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, OrderedDict | StateOrderedDict) and not all(map(eq, self, other, strict=False)):
            return False
        return super().__eq__(other)


STATE_MAPPINGS: dict[type, type[StateDict]] = {
    Counter: StateCounter,
    defaultdict: StateDefaultDict,
    OrderedDict: StateOrderedDict,
}
