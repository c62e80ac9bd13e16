"""Locks, elections and registries for programs without an event loop."""

from __future__ import annotations

import logging
import threading
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from typing import Any

from raftkit_core.errors import LockHeld, LockLost
from raftkit_core.loop_thread import LoopThread
from raftkit_core.network.locks import Lock, LockClient, Registration
from raftkit_core.network.places import Held
from raftkit_core.types.places import Holder

log = logging.getLogger("raftkit")


class SyncHeld:
    """A lock, a slot of a semaphore or an elected role that this thread holds.

    Nothing can interrupt a thread: call :meth:`raise_if_lost` before each step that needs the lock.
    """

    def __init__(self, thread: LoopThread, held: Held) -> None:
        self._thread = thread
        self._held = held

    @property
    def token(self) -> int:
        """See ``Held.token``."""
        return self._held.token

    @property
    def slot(self) -> int:
        """See ``Held.slot``."""
        return self._held.slot

    @property
    def seconds_left(self) -> float:
        """For how long it is certainly held if the cluster cannot be reached from now on; 0 if it is lost. A forked
        process holds nothing."""
        return 0.0 if self._thread.is_stopped else self._held.seconds_left

    @property
    def is_valid(self) -> bool:
        """Whether it is certainly still held."""
        return self.seconds_left > 0

    def raise_if_lost(self) -> None:
        """Raises: LockLost."""
        if self._thread.is_stopped:
            self._held.is_lost = True
        self._held.raise_if_lost()

    def write(self, command: Any) -> Any:
        """See ``Held.write``."""
        if self._thread.is_stopped:
            raise self._held.not_written()
        return self._thread.run(self._held.write(command))


class SyncLockClient:
    """The calls of ``LockClient``, blocking."""

    _lock_owners: set[tuple[str, int]]

    @contextmanager
    def _running(self) -> Iterator[tuple[LockClient, LoopThread]]:
        """What is connected to the cluster, and its thread, during a call. Raises: ConfigError, Stopped."""
        raise NotImplementedError

    def lock(
        self, name: str, *, wait: float | None = None, on_lost: Callable[[], object] | None = None
    ) -> AbstractContextManager[SyncHeld]:
        """``with client.lock("import") as held``: a block that runs in one client at a time. See ``Client.lock``.

        ``on_lost`` is called in the client's thread as soon as the lock is lost; it must not block or use the client.
        The block goes on then, and raises LockLost at its end.
        """
        return self._hold(f"lock/{name}", lambda client: client.lock(name, wait=wait), on_lost)

    def semaphore(
        self, name: str, limit: int, *, wait: float | None = None, on_lost: Callable[[], object] | None = None
    ) -> AbstractContextManager[SyncHeld]:
        """See ``Client.semaphore`` and :meth:`lock`."""
        return self._hold(f"semaphore/{name}", lambda client: client.semaphore(name, limit, wait=wait), on_lost)

    def elect(
        self,
        name: str,
        value: bytes = b"",
        *,
        wait: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AbstractContextManager[SyncHeld]:
        """See ``Client.elect`` and :meth:`lock`."""
        return self._hold(f"elect/{name}", lambda client: client.elect(name, value, wait=wait), on_lost)

    def elected(self, name: str) -> Holder | None:
        """See ``Client.elected``."""
        with self._running() as (client, thread):
            return thread.run(client.elected(name))

    @contextmanager
    def register(self, name: str, value: bytes) -> Iterator[Registration]:
        """See ``Client.register``."""
        with self._running() as (client, thread), thread.entered(lambda: client.register(name, value)) as registration:
            yield registration

    def members(self, name: str) -> list[Holder]:
        """See ``Client.members``."""
        with self._running() as (client, thread):
            return thread.run(client.members(name))

    def watch_members(self, name: str) -> Generator[list[Holder], None, None]:
        """See ``Client.watch_members``."""
        with self._running() as (client, thread):
            yield from thread.iterated(lambda: client.watch_members(name))

    @contextmanager
    def _hold(
        self, name: str, make: Callable[[LockClient], Lock], on_lost: Callable[[], object] | None
    ) -> Iterator[SyncHeld]:
        owner = name, threading.get_ident()
        if owner in self._lock_owners:
            raise LockHeld(f"this thread holds {name} already, and would wait for itself")
        with self._running() as (client, thread):
            self._lock_owners.add(owner)
            try:
                with thread.entered(lambda: _telling(make(client), on_lost)) as held:
                    yield SyncHeld(thread, held)
            finally:
                self._lock_owners.discard(owner)


@asynccontextmanager
async def _telling(lock: Lock, on_lost: Callable[[], object] | None) -> AsyncIterator[Held]:
    """``lock``, which calls ``on_lost`` when it is lost."""
    try:
        async with lock as held:
            yield held
    except LockLost:
        try:
            if on_lost is not None:
                on_lost()
        except Exception:
            log.exception("on_lost of %s failed", held.name)
        raise
