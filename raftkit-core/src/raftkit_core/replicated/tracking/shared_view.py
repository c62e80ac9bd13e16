"""The state of one moment, for a query in another thread. It consists of real dicts, sets and deques.

The event loop (the *writer*) creates the view between two calls, and then goes on changing the *live* containers. The
query's thread (the *reader*) copies a live container when it first reaches it, and the query reads only such copies.
They are shallow, which is enough because committed values are never changed in place.

The invariant: **before a live container changes, the view has all it needs to rebuild that container as it was.** So
the writer calls :meth:`SharedView.keep` before each change, which saves:

- before an assignment in a dict, the key's old value and the dict's old length, in an *undo log*;
- before a removal or reordering in a dict, its keys and values as two lists, which is quicker than a copy;
- before any change of a set or deque, a copy.

The reader takes no lock against these changes. It copies the live dict *first*, and looks at what was saved
*afterwards*. Any change that got into the copy was saved before it was made, so the reader finds it and undoes it. Both
threads may copy a set or deque at once. The first finished copy counts, and the change has not begun by then.

The copy of a dict still holds the live containers below it, until its ``__getitem__`` replaces them. C code can bypass
that method. So before a nested container changes, the writer also *detaches* it: it puts copies of it and of its
parents in their places in the view. If the reader has not reached that attribute yet, the reader does so on arrival.

Only a rollback need not call ``keep``, because it puts back what was there. A query in the loop stores its copies of
records in the live dicts, but takes them out again at its end, and a view knows the committed ones meanwhile.

This assumes the following of CPython. A free-threaded build gives neither the first nor the fourth guarantee.

- Under the GIL, one operation on a built-in dict, set or deque is atomic unless it calls Python code, and threads see
  writes in order. A key's ``__hash__`` or ``__eq__`` may let a write in; such a copy is repeated or replaced.
- A dict keeps its keys in insertion order. So new keys are undone by cutting the copy to its old length.
- A hash table is copied as a block if its class has the built-in ``__iter__``. Only speed depends on that:
  ``_clone_table`` swaps the class of a live dict for that moment.
- Threads switch only at calls and backward jumps, so code outside a method does not meet the swapped class. Methods
  are excluded by a lock.

The simpler ways cost too much, or fail:

- Every query in a thread: a look-up takes 0.1 ms in the loop, but copying a table of 200,000 keys takes 10 ms.
- Copying an attribute with all nested containers: with 50,000 nested dicts, a query of 30 ms takes 700.
- Copying a dict before the first write: the loop would copy even the tables that the query never reads.
- A proxy that reads single keys of the live dict: C code takes a subclass of ``dict`` for the few keys that it really
  holds, and refuses any other class.
- Interrupting a query at any instruction: the exception could leave a lock of the application held.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache
from itertools import islice
from math import inf
from types import MappingProxyType
from typing import Any, NamedTuple

from raftkit_core.replicated.encoding.values import UserValue
from raftkit_core.replicated.tracking.containers import ABSENT, Container, StateDict, StatePath
from raftkit_core.replicated.tracking.deques import StateDeque

STEP_ITEMS = 4096
"""Other threads can run after this many items."""
CLONED_ITEMS = 64
"""The table of a dict with more items is cloned if possible."""
REHASHED_ITEMS = 250_000
"""A table with gaps cannot be copied as a block. If it has more items, one step would hold up the event loop."""


class _UndoLog(NamedTuple):
    """What a dict was like before the assignments since the view's moment."""

    length: int
    """New keys are appended, so all keys beyond this length are new."""
    values: dict[UserValue, UserValue]
    """The value of each assigned key before its first assignment; ABSENT for a new key."""


class _Content(NamedTuple):
    """A dict just before its first removal. Earlier assignments are in it, so its undo log still applies."""

    keys: list[UserValue]
    values: list[UserValue]
    order: list[UserValue] | None
    """See ``StateDict.order_to_restore``."""


class _Leaf(StateDict):
    """The copy of a small dict of immutable things. A query cannot change it, so it has nothing to track or lend."""

    __slots__ = ()

    before: Any = MappingProxyType({})
    written = None
    _is_unsorted = False
    __iter__ = dict.__iter__
    keys = dict.keys
    values = dict.values
    items = dict.items


class SharedView:
    """Fills ``root`` with the attributes of ``live_root``. All copies belong to the transaction of ``root``.

    Live containers are known by their ids. Those that the reader can reach stay alive, so no other gets their id.
    """

    def __init__(self, live_root: StateDict, root: StateDict, indexed: Iterable[str] = ()) -> None:
        dict.update(root, dict.items(live_root))
        self._root = root
        self._owner = root.transaction
        self._copies: dict[int, Any] = {id(live_root): root}
        """The finished copies, by the id of the live container. Later changes of that container need no saving."""
        self._leaves: list[list[_Leaf]] = []
        """The results of :meth:`copies_of_leaves`, so that :meth:`close` can free them in steps."""
        self._undo_logs: dict[int, _UndoLog] = {}
        self._before_removals: dict[int, _Content] = {}
        self._changed: dict[str, dict[int, StatePath]] = {name: {} for name in dict.keys(root)}
        """For each attribute, the paths of the nested containers that have changed."""
        self._reached: set[str] = set()
        self._old_records: dict[int, dict[UserValue, UserValue]] = {id(dict.get(root, name)): {} for name in indexed}
        """For each ``indexed`` attribute, the value that each key had when its first change was announced."""

    # --- for the writer -----------------------------------------------------------------------------------------------

    def keep(self, live: Container, keys: Iterable[UserValue] | None = None) -> None:
        """Save what ``live`` is about to lose. If it is a dict, ``keys`` says that only these will change. Before
        it removes a key, the caller must also call this without ``keys``, because the dict's order changes too."""
        if self._old_records and isinstance(live, StateDict) and id(live) in self._old_records:
            for key in keys or ():
                self._old_records[id(live)].setdefault(key, dict.get(live, key, ABSENT))
        path = live.path
        if len(path) > 1 and id(live) not in self._changed[path[0]]:
            self._changed[path[0]][id(live)] = path
            if path[0] in self._reached:
                self._detach(path, REHASHED_ITEMS)
        if id(live) in self._copies or id(live) in self._before_removals:
            return
        if not isinstance(live, StateDict):
            self.copy_of(live)
        elif keys is None:
            self._before_removals[id(live)] = _content_of(live)
        else:
            undo_log = self._undo_logs.setdefault(id(live), _UndoLog(len(live), {}))
            for key in keys:
                undo_log.values.setdefault(key, dict.get(live, key, ABSENT))

    # --- for the reader -----------------------------------------------------------------------------------------------

    def reach(self, name: str) -> None:
        """Call this when the attribute ``name`` has its copy, and before the query gets that."""
        self._reached.add(name)
        for path in self._changed[name].copy().values():
            self._detach(path)

    def copies_of_leaves(self, values: list[UserValue]) -> Sequence[StateDict] | None:
        """A faster :meth:`copy_of` for a scan over some ``values`` of one dict. Returns None unless all are small
        dicts of immutable things, and none has changed.

        It needs no undo log: the writer lists a nested container in ``_changed`` before it changes it, and that list is
        checked after the copying. Without this path, a scan of such dicts takes 5.8 times the CPU time.
        """
        owner = self._owner
        new = dict.__new__
        update = dict.update
        items = dict.items
        copies = []
        for live in values:
            if type(live) is not StateDict or len(live) > CLONED_ITEMS or live.transaction is owner:
                return None
            if live._is_unsorted or live.entries.has_record_keys:
                return None
            own = new(_Leaf)
            own.transaction = owner
            own.entries = live.entries
            own.path = live.path
            try:
                update(own, items(live))
            except RuntimeError:  # the __hash__ of a key has let the writer in
                return None
            copies.append(own)
        if not self._changed[values[0].path[0]].keys().isdisjoint(map(id, values)):
            return None
        self._leaves.append(copies)
        return copies

    def record_in(self, live: StateDict, key: UserValue) -> UserValue:
        """Read an indexed attribute without copying it. It must have had ``key`` at the view's moment. Returns ABSENT
        if the key has been removed without being announced, so that only :meth:`copy_of` has its value. Among 20,000
        records, a copy would take 3.9 times as long."""
        value = dict.get(live, key, ABSENT)  # first: if this is a new value, the old one has been saved by now
        return self._old_records[id(live)].get(key, value)

    def close(self) -> None:
        """Free the copies one by one, because the event loop would have to wait for all at once."""
        dict.clear(self._root)
        copies = deque(self._copies.copy().values())
        copies.extend(self._leaves)
        self._copies.clear()
        self._leaves.clear()
        while copies:
            copies.popleft()

    # --- for both -----------------------------------------------------------------------------------------------------

    def _detach(self, path: StatePath, most_items: float = inf) -> None:
        """Replace the live containers on ``path`` by copies. Stop at a dict with more than ``most_items``, whose copy
        would block the event loop; the reader still gets the old content through :meth:`copy_of`."""
        parent: Container = self._root
        for key in path:
            if not isinstance(parent, StateDict) or not isinstance(child := dict.get(parent, key), Container):
                return
            if child.transaction is not self._owner:
                if isinstance(child, dict) and len(child) > most_items:
                    return
                child = self.copy_of(child)
                dict.__setitem__(parent, key, child)
            parent = child

    def copy_of(self, live: Any) -> Any:
        """Return the container ``live`` as it was at the view's moment."""
        number = id(live)
        if (own := self._copies.get(number)) is not None:
            return own
        if isinstance(live, StateDict):
            own = live.empty(self._owner, live.entries, live.path, live.seed)
            self._fill_dict(own, live)
        elif isinstance(live, StateDeque):
            own = live.empty(self._owner, live.entries, live.path, live.seed, live.maxlen)
            with suppress(RuntimeError):  # it has changed, so the writer's copy counts
                own.load(deque.__iter__(live))
        else:
            own = live.empty(self._owner, live.entries, live.path, live.seed)
            set.update(own, live)
        own = self._copies.setdefault(number, own)
        self._before_removals.pop(number, None)  # or each garbage collection would visit its lists
        return own

    def _fill_dict(self, own: StateDict, live: StateDict) -> None:
        """Read ``live`` first, and then what the writer has saved, because changes go on meanwhile."""
        number = id(live)
        order = live.order_to_restore()
        if number not in self._before_removals and (len(live) <= CLONED_ITEMS or not _clone_table(live, own)):
            keys = [*dict.keys(live)]
            values = [*dict.values(live)]
            saved = self._before_removals.get(number)
            if saved is None:
                _add_items(own, keys, values)
        else:
            saved = self._before_removals.get(number)
        if saved is not None:
            dict.clear(own)
            _add_items(own, saved.keys, saved.values)
            order = saved.order
        if number in self._undo_logs:
            _undo_assignments(own, self._undo_logs[number])
        if order is not None:
            own.restore_later(order)
            if own.entries.value.tracked:  # sorting it later could undo what the writer detaches
                own.in_order()


def _undo_assignments(own: StateDict, undo_log: _UndoLog) -> None:
    while len(own) > undo_log.length:
        dict.popitem(own)
    for key, value in undo_log.values.copy().items():
        if key in own:
            dict.__setitem__(own, key, value)


def _content_of(live: StateDict) -> _Content:
    return _Content([*dict.keys(live)], [*dict.values(live)], live.order_to_restore())


def _add_items(own: StateDict, keys: list[UserValue], values: list[UserValue]) -> None:
    items = zip(keys, values)  # noqa: B905 - new keys at the end may have come or gone between the two lists
    if len(keys) > STEP_ITEMS:
        for _ in range(len(keys) // STEP_ITEMS):
            dict.update(own, islice(items, STEP_ITEMS))
    dict.update(own, items)


def _clone_table(live: StateDict, own: StateDict) -> bool:
    """Copy the hash table of ``live`` into the empty ``own``. Returns False if that is not possible now.

    Without this path, a query in a thread that looks up a key of a large dict takes 266 ms instead of 25.

    CPython copies a table as a block only from a dict whose class has the built-in ``__iter__``. ``StateDict``
    overrides that, so ``live`` briefly gets a subclass that restores it. Other code must not iterate over ``live``
    meanwhile, because it would get committed values instead of copies. Two things prevent that:

    - No method runs. ``State.begin`` first marks the state as in use, and then waits for the lock ``cloning``. So
      either this function sees the mark and gives up, or the method waits until the class is back.
    - Code outside a method gets no turn. CPython switches threads only at calls and at backward jumps, and there are
      none between the two changes of class. That is why the copy is written as ``|=``, and ``own`` changes class too.

    The exception is a key whose ``__eq__`` is written in Python, so it must not wait. If a write gets in there, the
    copy either fails, or the caller undoes that write like any other.
    """
    if live.may_have_gaps and len(live) > REHASHED_ITEMS:
        return False
    kind = type(own)
    native = _with_native_iteration(kind)
    with live.transaction.cloning:
        if live.transaction.is_in_use:
            return False
        if live.may_have_gaps and str in live.entries.exact_keys:
            dict.__setitem__(own, ABSENT, None)  # a table that has not only text stores hashes, and fills twice as fast
        try:
            live.__class__ = own.__class__ = native
            own |= live
        except RuntimeError:  # the __eq__ of a key has let the writer in
            dict.clear(own)
            return False
        finally:
            live.__class__ = own.__class__ = kind
    dict.pop(own, ABSENT, None)
    return True


@cache
def _with_native_iteration(kind: type[StateDict]) -> type[StateDict]:
    """Return the subclass for :func:`_clone_table`. It adds no slots, so that ``__class__`` can be assigned. Its
    ``empty`` makes a dict of the original class, because a working copy may copy the live dict meanwhile."""
    members = {"__slots__": (), "__iter__": dict.__iter__, "__ior__": dict.__ior__, "empty": kind.empty}
    return type(kind.__name__, (kind,), members)
