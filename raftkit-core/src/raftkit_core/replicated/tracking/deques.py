"""A change-tracking deque for the state, so that an operation at either end costs the same at any length."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import count
from operator import index as as_int
from typing import Any, Self, SupportsIndex, final

from raftkit_core.replicated.encoding.copying import Entries
from raftkit_core.replicated.encoding.values import PLAIN, UserValue
from raftkit_core.replicated.tracking.containers import ABSENT, Container, StatePath, Transaction
from raftkit_core.replicated.tracking.interrupter import interruptible

_get, _set = deque.__getitem__, deque.__setitem__


@final
class StateDeque(deque[UserValue], Container):
    """A deque of the state. Like a ``LendingDict``, it gives a method a copy of each mutable item that it reads.

    Changes are recorded by *position*. The committed items have the positions from 0 to ``committed_length - 1``, and
    keep them while the current call adds and removes other items. So an item added on the left has a negative position.
    """

    __slots__ = ("before", "committed_length", "entries", "first", "path", "seed", "transaction")

    before: dict[int, UserValue]
    """The committed item at each position that the current call has touched; ABSENT if there was none."""
    first: int
    """The position of the leftmost item."""
    committed_length: int

    def __new__(cls, *args: UserValue, **kwargs: UserValue) -> Any:
        """Return a plain deque. ``copy()``, ``+`` and ``*`` make their results with ``type(self)(…)``."""
        return deque(*args, **kwargs)

    @classmethod
    def empty(cls, transaction: Transaction, entries: Entries, path: StatePath, seed: int, maxlen: int | None) -> Self:
        self = deque.__new__(cls)
        deque.__init__(self, (), maxlen)
        self.transaction = transaction
        self.entries = entries
        self.path = path
        self.seed = seed
        self.commit()
        return self

    def load(self, items: Iterable[UserValue]) -> None:
        """Append committed items from a snapshot."""
        deque.extend(self, items)
        self.commit()

    # --- the changes from which all others are made -------------------------------------------------------------------

    def _touch(self, index: int, old: UserValue) -> None:
        if not self.before:
            if self.transaction.views:
                self.transaction.keep_for_views(self)
            self.transaction.enlist(self)
        self.before.setdefault(self.first + index, old)

    def _record[*Arguments](
        self, index: int, old: UserValue, undo: Callable[[*Arguments], object], *arguments: *Arguments
    ) -> None:
        """Record a change at ``index`` that is about to be made. ``undo(*arguments)`` undoes it."""
        transaction = self.transaction
        transaction.check_change()
        self._touch(index, old)
        if transaction.savepoints:
            transaction.undo_steps.append(partial(undo, *arguments))

    def _push(self, item: UserValue, is_left: bool) -> None:
        if len(self) == self.maxlen:
            if not self:
                return
            self._drop(not is_left)
        self._record(-1 if is_left else len(self), ABSENT, self._remove_end, is_left)
        self._add_end(item, is_left)

    def _drop(self, is_left: bool) -> None:
        index = 0 if is_left else len(self) - 1
        old = _get(self, index)
        self._record(index, old, self._add_end, old, is_left)
        self._remove_end(is_left)

    def _add_end(self, item: UserValue, is_left: bool) -> None:
        (deque.appendleft if is_left else deque.append)(self, item)
        self.first -= is_left

    def _remove_end(self, is_left: bool) -> None:
        (deque.popleft if is_left else deque.pop)(self)
        self.first += is_left

    def __setitem__(self, index: SupportsIndex, item: UserValue) -> None:  # type: ignore[override]
        old = _get(self, index)
        self._record(as_int(index) % len(self), old, _set, self, index, old)
        _set(self, index, item)

    # --- reads --------------------------------------------------------------------------------------------------------

    def _lent(self, index: int, item: UserValue) -> UserValue:
        """Return ``item``, which is at ``index``, in a form that a method may change."""
        transaction = self.transaction
        if type(item) in PLAIN or isinstance(item, Container):
            return item
        if not transaction.is_open:
            return transaction.lend_outside(self.entries.value, item)
        if self.before.get(self.first + index, item) is item:
            lent = transaction.lend(self.entries.value, item)
            if lent is not item:
                self._touch(index, item)
                _set(self, index, item := lent)
        for savepoint in transaction.savepoints:
            savepoint.add(item)
        return item

    def __getitem__(self, index: SupportsIndex) -> UserValue:  # type: ignore[override]
        item = _get(self, index)
        return self._lent(as_int(index) % len(self), item)

    def __iter__(self) -> Iterator[UserValue]:
        items = interruptible(self, deque.__iter__(self))
        return items if self.entries.value.is_immutable else map(self._lent, count(), items)

    def __reversed__(self) -> Iterator[UserValue]:
        items = interruptible(self, deque.__reversed__(self))
        return items if self.entries.value.is_immutable else map(self._lent, count(len(self) - 1, -1), items)

    def _compared(self) -> deque[UserValue]:
        return deque(self) if self.entries.value.is_compared_as_copy else self

    def __contains__(self, item: object) -> bool:
        return deque.__contains__(self._compared(), item)

    def index(self, item: UserValue, /, *bounds: SupportsIndex) -> int:
        return deque.index(self._compared(), item, *bounds)

    def count(self, item: UserValue, /) -> int:
        return deque.count(self._compared(), item)

    def __eq__(self, other: object) -> bool:
        return deque.__eq__(self._compared(), other._compared() if isinstance(other, StateDeque) else other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __repr__(self) -> str:
        return repr(deque(deque.__iter__(self), self.maxlen))

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        """``copy.deepcopy`` makes a plain deque."""
        return deque, ((), self.maxlen), None, iter(self)

    # --- the other changes --------------------------------------------------------------------------------------------

    def append(self, item: UserValue, /) -> None:
        self._push(item, False)

    def appendleft(self, item: UserValue, /) -> None:
        self._push(item, True)

    def pop(self) -> UserValue:  # type: ignore[override]
        return self._take(False)

    def popleft(self) -> UserValue:
        return self._take(True)

    def _take(self, is_left: bool) -> UserValue:
        if not self:
            raise IndexError("pop from an empty deque")
        item = self[0 if is_left else -1]
        self._drop(is_left)
        return item

    def extend(self, items: Iterable[UserValue], /) -> None:
        for item in list(items) if items is self else items:
            self._push(item, False)

    def extendleft(self, items: Iterable[UserValue], /) -> None:
        for item in list(items) if items is self else items:
            self._push(item, True)

    def __iadd__(self, items: Iterable[UserValue], /) -> Self:
        self.extend(items)
        return self

    def __imul__(self, times: SupportsIndex, /) -> Self:
        if (count := as_int(times)) <= 0:
            self.clear()
        self.extend(list(self) * (count - 1))
        return self

    def clear(self) -> None:
        while self:
            self._drop(False)

    def rotate(self, steps: SupportsIndex = 1, /) -> None:
        right = as_int(steps) % max(len(self), 1)
        is_leftwards = 2 * right > len(self)
        for _ in range(len(self) - right if is_leftwards else right):
            self._push(self._take(is_leftwards), not is_leftwards)

    def reverse(self) -> None:
        items = list(self)
        self.clear()
        self.extendleft(items)

    def insert(self, index: SupportsIndex, item: UserValue, /) -> None:
        if len(self) == self.maxlen:
            raise IndexError("deque already at its maximum size")
        at = slice(index).indices(len(self))[1]
        self._replace(at, at, [item])

    def __delitem__(self, index: SupportsIndex) -> None:  # type: ignore[override]
        _get(self, index)  # raises IndexError as a deque does
        at = as_int(index) % len(self)
        self._replace(at, at + 1, [])

    def remove(self, item: UserValue, /) -> None:
        del self[self.index(item)]

    def _replace(self, start: int, end: int, items: list[UserValue]) -> None:
        """Replace the items from ``start`` to ``end`` by ``items``, working from the nearer end of the deque."""
        is_left = start < len(self) - end
        aside = [self._take(is_left) for _ in range(start if is_left else len(self) - end)]
        for _ in range(end - start):
            self._drop(is_left)
        for item in (*items, *reversed(aside)):
            self._push(item, is_left)

    # --- the end of a call --------------------------------------------------------------------------------------------

    def item_at(self, position: int) -> UserValue:
        """Return the item that is at ``position`` now; ABSENT if there is none."""
        index = position - self.first
        return _get(self, index) if 0 <= index < len(self) else ABSENT

    def replace_items(self, items: dict[int, UserValue]) -> None:
        """Store ``items`` at their positions, without recording a change."""
        for position, item in items.items():
            _set(self, position - self.first, item)

    def roll_back(self) -> None:
        while self and self.first < 0:
            self._remove_end(True)
        while self and self.first + len(self) > self.committed_length:
            self._remove_end(False)
        if not self:
            self.first = 0
        while self.first > 0:
            self._add_end(None, True)
        while len(self) < self.committed_length:
            self._add_end(None, False)
        self.replace_items({position: old for position, old in self.before.items() if old is not ABSENT})
        self.before = {}

    def commit(self) -> None:
        self.before, self.first, self.committed_length = {}, 0, len(self)

    def committed(self) -> tuple[list[UserValue], None]:
        """Return the committed items, and None in place of the list of values that a dict returns."""
        items = list(deque.__iter__(self))
        if not self.before:  # only now: see StateDict.committed
            return items, None
        items = [None] * max(self.first, 0) + items[max(-self.first, 0) :]
        items = (items + [None] * (self.committed_length - len(items)))[: self.committed_length]
        for position, old in self.before.copy().items():
            if old is not ABSENT:
                items[position] = old
        return items, None
