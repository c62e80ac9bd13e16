"""Wakes the callers on this node that wait for a session's lock requests, or for a change of a lock's wait queue.

Every node applies every grant, so a client waits at the node that it talks to, without polling. A wake-up may be
spurious, so callers check the state again, but no change is missed. A wake-up costs the same however many others wait.
"""

import asyncio

from raftkit_core.errors import Stopped
from raftkit_core.system.machine import SystemMachine

CHANGES_KEPT = 50_000
"""Maximum number of lock names for which the index of the last change is remembered. For all other names, only an upper
bound of that index is known."""


class LockWaiters:
    """The callers on one node that wait for locks. The state machine worker calls :meth:`feed` after each batch that
    changed lock requests."""

    def __init__(self, system: SystemMachine) -> None:
        self._system = system
        self._waiters: dict[str | int, dict[asyncio.Future[None], None]] = {}
        """Waiters by lock name (for changes of its wait queue) or by session id (for grants and ends of its
        requests)."""
        self._changed_at: dict[str, int] = {}
        self._known_since = 0
        """Lock names that are missing from ``_changed_at`` have not changed since this index."""
        self._is_closed = False

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiters)

    def changed_at(self, name: str) -> int:
        """The index at which the wait queue of the lock ``name`` last changed. If that is no longer known, an upper
        bound of it."""
        return self._changed_at.get(name, self._known_since)

    def feed(self) -> None:
        """Wake the waiters of the locks and sessions that the last applied batch changed."""
        news, revision = self._system.places.news, self._system.places.revision
        for name in news.names:
            self._changed_at.pop(name, None)  # keep the dict ordered by last change
            self._changed_at[name] = revision
            self._wake(name)
        for session in news.sessions:
            self._wake(session)
        news.clear()
        while len(self._changed_at) > CHANGES_KEPT:
            name = next(iter(self._changed_at))
            self._known_since = max(self._known_since, self._changed_at.pop(name))

    def continue_after(self, index: int) -> None:
        """Wake all waiters and forget the recorded changes: the state was replaced by a snapshot at ``index``."""
        self._system.places.revision = index
        self._changed_at.clear()
        self._known_since = index
        self.wake_all()

    def close(self) -> None:
        self._is_closed = True
        self.wake_all()

    def wake_all(self) -> None:
        for key in list(self._waiters):
            self._wake(key)

    def _wake(self, key: str | int) -> None:
        for waiter in self._waiters.pop(key, ()):
            if not waiter.done():
                waiter.set_result(None)

    async def changed(self, key: str | int, timeout: float) -> None:
        """Wait at most ``timeout`` seconds for a change. The caller must then check whether there was one.

        If ``key`` is a lock name, wait for a change of its wait queue. If it is a session id, wait for a change of the
        session's lock requests. Raises: Stopped.
        """
        if self._is_closed:
            raise Stopped("the node has stopped")
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiters = self._waiters.setdefault(key, {})
        waiters[waiter] = None
        try:
            await asyncio.wait([waiter], timeout=timeout)
        finally:
            waiters.pop(waiter, None)
            if not waiters and self._waiters.get(key) is waiters:
                del self._waiters[key]
