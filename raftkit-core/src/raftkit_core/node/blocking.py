"""A node for programs without an event loop: scripts, Flask, Django."""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import Any, Concatenate, ParamSpec, TypeVar

from raftkit_core.config import AnyReadPolicy, ReadPolicy
from raftkit_core.errors import Stopped
from raftkit_core.kv.watch import KvWatch
from raftkit_core.locks.blocking import SyncLockClient, close_locks
from raftkit_core.node.raft import Raft
from raftkit_core.node.sigterm import handled_by
from raftkit_core.services.controls import LeadershipTerm
from raftkit_core.services.writes import Session
from raftkit_core.types.kv import KeyList, KvEvent
from raftkit_core.types.session import DEFAULT_TTL_MS
from raftkit_core.util.lasting_watch import LastingWatch
from raftkit_core.util.loop_thread import LoopThread

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(
    method: Callable[Concatenate[Raft, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[SyncRaft, P], T]:
    """The method of :class:`Raft` of the same name, for a thread that waits for its result."""

    @functools.wraps(method)
    def call(self: SyncRaft, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self.run(lambda raft: method(raft, *args, **kwargs))

    call.__doc__ = f"See :meth:`Raft.{method.__name__}`."
    return call


class SyncRaft(SyncLockClient):
    """A running node whose event loop is in a thread of its own. Thread-safe.

    ``with open_raft(…) as raft: raft.write(command)``. Calls have the arguments, results and errors of :class:`Raft`.
    In a forked child process they raise ``Stopped``: only the process that has opened the node runs it.
    """

    def __init__(self, start: Callable[[], Coroutine[Any, Any, Raft]]) -> None:
        self._thread = LoopThread("node", self.shutdown)
        self._sigterm = ExitStack()
        try:
            self._raft = self._thread.run(start())
        except BaseException:
            self._thread.stop()
            raise

        self._sigterm.enter_context(handled_by(None))

    def __enter__(self) -> SyncRaft:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.shutdown()

    @property
    def id(self) -> str:
        return self._raft.id

    @contextmanager
    def _running(self) -> Iterator[tuple[Raft, LoopThread]]:
        yield self._raft, self._thread

    def run(self, call: Callable[[Raft], Coroutine[Any, Any, T]]) -> T:
        """Run ``call(raft)`` in the node's event loop, for everything that has no method here."""
        return self._thread.run(_begin(call, self._raft))

    write = _blocking(Raft.write)
    write_many = _blocking(Raft.write_many)
    kv_transaction = _blocking(Raft.kv_transaction)
    read = _blocking(Raft.read)
    status = _blocking(Raft.status)
    list_places = _blocking(Raft.list_places)
    list_sessions = _blocking(Raft.list_sessions)
    evict_session = _blocking(Raft.evict_session)
    kv_list = _blocking(Raft.kv_list)
    initialize = _blocking(Raft.initialize)
    set_members = _blocking(Raft.set_members)
    transfer_leader = _blocking(Raft.transfer_leader)
    stopped = _blocking(Raft.stopped)

    def leadership(self, *, timeout: float = 365 * 86400.0) -> AbstractContextManager[LeadershipTerm]:
        """As :meth:`Raft.leadership`, but a thread cannot be cancelled: call ``term.raise_if_lost()`` in the block
        before each step. ``LeadershipLost`` is raised at its end, too."""
        return self._thread.entered(lambda: self._raft.leadership(timeout=timeout))

    def open_session(self, ttl: float = DEFAULT_TTL_MS / 1000) -> AbstractContextManager[Session]:
        """``with raft.open_session() as session: raft.write(command, session=session)``; see
        :meth:`Raft.open_session`."""
        return self._thread.entered(lambda: self._raft.open_session(ttl))

    def watch(self, prefix: str = "", from_revision: int | None = None) -> Iterator[KvEvent]:
        """See :meth:`Raft.watch`."""
        raft = self._raft
        watch: KvWatch | None = None

        async def changes() -> AsyncGenerator[list[KvEvent], None]:
            nonlocal watch
            if watch is None:
                watch = raft.watch(prefix) if from_revision is None else await raft.resume_watch(prefix, from_revision)
            while True:
                yield await watch.take()

        return self._thread.iterated(lambda: LastingWatch(changes))

    def list_and_watch(self, prefix: str = "") -> tuple[KeyList, Iterator[KvEvent]]:
        """See :meth:`Raft.list_and_watch`."""
        keys, changes = self.run(lambda raft: raft.list_and_watch(prefix))
        return keys, self._thread.iterated(lambda: changes)

    def watch_query(self, query: Any, policy: AnyReadPolicy = ReadPolicy.READ_INDEX) -> Iterator[Any]:
        """See :meth:`Raft.watch_query`."""
        return self._thread.iterated(lambda: aiter(self._raft.watch_query(query, policy)))

    def shutdown(self) -> None:
        """Transfer leadership if possible, stop, and close everything. Idempotent."""
        with self._sigterm, suppress(Stopped):
            close_locks(self._thread, self._raft._places)
            self.run(Raft.shutdown)
        self._thread.stop()


async def _begin(call: Callable[[Raft], Coroutine[Any, Any, T]], raft: Raft) -> T:
    return await call(raft)
