"""Runs a query in a thread, on the state of one moment, while the node applies further commands.

The frozen state shares all values with the committed one. It copies the containers of an attribute at the first read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice
from time import thread_time
from typing import Any
from weakref import ref

from raftkit_core.errors import RaftError
from raftkit_core.replicated.encoding.values import Tracked
from raftkit_core.replicated.running.machine import PreparedQuery, ReplicatedMachine
from raftkit_core.replicated.running.state import State
from raftkit_core.replicated.tracking.containers import StateDict
from raftkit_core.replicated.tracking.deques import StateDeque
from raftkit_core.replicated.tracking.interrupter import Interrupted, Interrupter
from raftkit_core.replicated.tracking.timers import FrozenTimers
from raftkit_core.replicated.tracking.view import SharedView

STEP_ITEMS = 4096
CONTAINER_ITEMS = 50
"""Copying a container costs as much as copying this many items."""


class FrozenRun(Interrupter):
    """One run of ``query``. Make it in the event loop, which takes constant time, and call :meth:`run` in a thread.

    It is interrupted if it would copy more than ``spare_items``, or has read the time although it may not.
    """

    def __init__(self, live: ReplicatedMachine, query: PreparedQuery, spare_items: float, may_read_time: bool) -> None:
        assert isinstance(live._state, State)
        self._query, self.spare_items, self._may_read_time = query, spare_items, may_read_time
        self.machine = machine = live.for_another_thread()
        self._state = machine._state = _FrozenState(live._state, self)
        machine.timers, machine.has_read_time = FrozenTimers(live.timers), False
        self.seconds = self.cpu_seconds = 0.0
        """The duration of the run, without that of copying containers."""

    def check(self) -> None:
        if self.is_over or self.spare_items < 0 or (self.machine.has_read_time and not self._may_read_time):
            self.is_over = True
            raise Interrupted

    def stopwatch(self, *, is_running: bool) -> None:
        sign = -1 if is_running else 1
        self.seconds += sign * self.machine.monitor.now()
        self.cpu_seconds += sign * thread_time()

    def run(self) -> Any:
        """Return the result or the ``RaftError``; None if the run is over."""
        _ = self._query.method.reads_directly  # computed at the first use, which must not count
        self.stopwatch(is_running=True)
        try:
            return self.machine.answer(self._query.call(), self)
        except RaftError as error:
            return error
        except Interrupted:
            return None
        finally:
            self.stopwatch(is_running=False)
            self._state.close()
            del self.machine.timers


class _FrozenState(State):
    def __init__(self, live: State, run: FrozenRun) -> None:
        super().__init__(run.machine.schema, run.machine, live.newer, live.rules)
        self._run, self._constants, self._warned = run, live._constants, live._warned
        self._uncopied = dict(dict.items(live.root))
        self._copies: deque[Any] = deque()
        self._source = SharedView(live.root, live.encode)
        live.views.append(ref(self._source, live.views.remove))

    def get(self, name: str) -> Any:
        if name in self._uncopied:
            self._run.stopwatch(is_running=False)
            try:
                dict.__setitem__(self.root, name, self._copied(self._uncopied[name]))
            finally:
                self._run.stopwatch(is_running=True)
            del self._uncopied[name]
        return super().get(name)

    def set(self, name: str, value: Any) -> None:
        self.get(name)
        super().set(name, value)

    def _copied(self, value: Any) -> Any:
        if not isinstance(value, Tracked):
            return value
        shared: Any = value
        self._run.spare_items -= len(shared) + CONTAINER_ITEMS
        self._run.check()
        keys, values = self._source.take(shared)
        bound = (shared.maxlen,) if isinstance(value, StateDeque) else ()
        own = type(shared).empty(self, shared.entries, shared.path, shared.seed, *bound)
        self._copies.append(own)
        add: Any = StateDeque.load if bound else set.update
        items: Iterator[Any] = iter(keys)
        if values is not None:
            add = dict.update
            items = zip(keys, map(self._copied, values) if shared.entries.value.tracked else values, strict=True)
        for _ in range(0, len(keys), STEP_ITEMS):
            add(own, islice(items, STEP_ITEMS))
            self._run.check()
        return own

    def roll_back(self) -> None:
        """Free the copies of records in steps, because the event loop would have to wait for all at once."""
        for container in self._touched:
            if isinstance(container, StateDict):
                committed = iter(container.before.items())
                for _ in range(0, len(container.before), STEP_ITEMS):
                    dict.update(container, islice(committed, STEP_ITEMS))
                container.before = {}
        super().roll_back()

    def close(self) -> None:
        """Free the containers one by one, and now; the state is in a cycle of references."""
        del self._source
        dict.clear(self.root)
        self._uncopied.clear()
        while self._copies:
            self._copies.popleft()
