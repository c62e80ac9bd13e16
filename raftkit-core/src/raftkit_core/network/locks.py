"""Locks, semaphores, elections and registries, with the same calls for every client of a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from math import isnan
from types import TracebackType
from typing import Self

from raftkit_core.errors import BadRequest, ConfigError, LockHeld, LockLost, RaftError
from raftkit_core.network.interruption import Interruption
from raftkit_core.network.places import PAUSE_SECONDS, Held, PlaceKeeper, is_final
from raftkit_core.types.places import MAX_CAPACITY, MAX_NAME_CHARS, MAX_VALUE_BYTES, Enter, Holder

LOCK = "lock/"
SEMAPHORE = "semaphore/"
ELECTION = "elect/"
REGISTRY = "register/"

WATCH_SECONDS = 10.0
"""A watcher asks again after so long, so that it leaves a node that is silent or cut off."""


class Lock:
    """A lock, a slot of a semaphore, or an elected role: ``async with client.lock("report") as held``.

    The block is cancelled before anybody else can be granted, and then raises ``LockLost``.
    """

    def __init__(self, keeper: PlaceKeeper, enter: Enter, wait: float | None) -> None:
        if wait is not None and not _is_seconds(wait):
            raise BadRequest(f"wait is a number of seconds or None, not {wait!r}")
        self._keeper = keeper
        self._enter = enter
        self._wait = wait
        self._owner: tuple[str, object] | None = None
        self._held: Held | None = None
        self._interruption: Interruption | None = None

    async def __aenter__(self) -> Held:
        """Raises: WaitTimeout, LockHeld, TooManyPlaces, LevelTooLow, Unreachable."""
        owners = self._keeper.owners
        owner = self._enter.name, asyncio.current_task()
        if owner in owners:
            raise LockHeld(f"{self._enter.name} is held by this task already: it would wait for itself")
        if self._owner is not None:
            raise LockHeld(f"another task uses this object for {self._enter.name}", hint="make one for each block")
        self._owner = owner
        owners.add(owner)
        interruption = Interruption()
        try:
            self._held = await self._keeper.enter(self._enter, self._wait, interruption.request)
        except BaseException:
            interruption.withdraw()
            self._disown()
            raise
        self._interruption = interruption
        return self._held

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        held, interruption = self._held, self._interruption
        assert held is not None, "the block was entered"
        assert interruption is not None, "the block was entered"
        self._held = self._interruption = None
        is_ours = interruption.withdraw()
        try:
            await self._keeper.leave(held)
        finally:
            self._disown()
        if held.is_lost and (error is None or (is_ours and isinstance(error, asyncio.CancelledError))):
            raise LockLost(f"{held.name} was lost before the end of its block") from error

    def _disown(self) -> None:
        owner, self._owner = self._owner, None
        assert owner is not None, "the block was entered"
        self._keeper.owners.remove(owner)


class Registration:
    """A value in a registry. It vanishes with its owner, and comes back by itself after a loss."""

    def __init__(self, keeper: PlaceKeeper, enter: Enter) -> None:
        self._keeper = keeper
        self._enter = enter
        self._held: Held | None = None
        self._lost = asyncio.Event()
        self._keeping: asyncio.Task[None] | None = None

    @property
    def is_valid(self) -> bool:
        """Whether the value is certainly in the registry."""
        return self._held is not None and self._held.is_valid

    async def __aenter__(self) -> Self:
        """Raises: TooManyPlaces, LevelTooLow, Unreachable."""
        if self._keeping is not None:
            raise LockHeld(f"this registration of {self._enter.name} is in use", hint="make one for each block")
        await self._register()
        self._keeping = asyncio.create_task(self._keep(), name=f"keep {self._enter.name}")
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        keeping, self._keeping = self._keeping, None
        assert keeping is not None, "the block was entered"
        keeping.cancel()
        self._lost.set()
        held, self._held = self._held, None
        if held is not None:
            await self._keeper.leave(held)  # before any other await, at which this task could be cancelled
        await asyncio.wait([keeping])

    async def _register(self) -> None:
        self._lost.clear()
        self._held = await self._keeper.enter(self._enter, None, self._lost.set)

    async def _keep(self) -> None:
        """Register again after each loss."""
        while True:
            await self._lost.wait()
            if self._keeping is None:
                break
            self._held = None
            with suppress(RaftError):
                await self._register()
            if self._held is None:
                self._lost.set()
                await asyncio.sleep(PAUSE_SECONDS)
        if self._held is not None:  # the block ended, and the request dropped the cancellation
            await self._keeper.leave(self._held)


class LockClient:
    """Locks, elections and registries. They work beside any state machine. All places of one client end with it, at the
    latest 15 seconds after it was last heard."""

    def _place_keeper(self) -> PlaceKeeper:
        """Raises: ConfigError."""
        raise ConfigError(f"{type(self).__name__} has no locks", hint="talk to the cluster over http")

    def lock(self, name: str, *, wait: float | None = None) -> Lock:
        """``async with client.lock("report", wait=60) as held``: a block that runs in one client at a time.

        ``wait`` (seconds) is the longest time to wait for it; None waits for ever, 0 tries once. Raises on entering:
        WaitTimeout; LockHeld if the same task holds it already; LevelTooLow during an upgrade; Unreachable. Raises
        LockLost after the block if the lock was lost; the block is cancelled then, before anybody else gets the lock.
        """
        return Lock(self._place_keeper(), _enter(LOCK, name), wait)

    def semaphore(self, name: str, limit: int, *, wait: float | None = None) -> Lock:
        """As :meth:`lock` for at most ``limit`` holders. If clients give different limits, the smallest one of those
        that hold it counts. ``held.slot`` is a number below ``limit`` that no other holder has."""
        if type(limit) is not int or not 1 <= limit <= MAX_CAPACITY:
            raise BadRequest(f"a semaphore has a limit of 1 to {MAX_CAPACITY}, not {limit!r}")
        return Lock(self._place_keeper(), _enter(SEMAPHORE, name, capacity=limit), wait)

    def elect(self, name: str, value: bytes = b"", *, wait: float | None = None) -> Lock:
        """As :meth:`lock`; others find the holder and its ``value`` (an address, say) by :meth:`elected`. This elects
        among clients and has nothing to do with the leader of the Raft cluster."""
        return Lock(self._place_keeper(), _enter(ELECTION, name, value), wait)

    async def elected(self, name: str) -> Holder | None:
        """Who is elected, with its value; None if nobody is."""
        keeper = self._place_keeper()
        line = await keeper.calls.line(_enter(ELECTION, name).name, None, keeper.timeout)
        return line.holders[0] if line.holders else None

    def register(self, name: str, value: bytes) -> Registration:
        """``async with client.register("web", b"10.0.0.5:80")``: ``value`` is among :meth:`members` during the block.
        It vanishes with its owner, and comes back by itself after a loss."""
        return Registration(self._place_keeper(), _enter(REGISTRY, name, value, capacity=0))

    async def members(self, name: str) -> list[Holder]:
        """The registered values, in the order in which they came."""
        keeper = self._place_keeper()
        line = await keeper.calls.line(_enter(REGISTRY, name).name, None, keeper.timeout)
        return line.holders

    async def watch_members(self, name: str) -> AsyncGenerator[list[Holder], None]:
        """The list of :meth:`members`, now and after each change; never an older one after a newer. Fast changes may be
        skipped. After the first list it outlasts times in which no node answers. It never ends by itself: leave it by
        ``break`` in an ``aclosing`` block."""
        keeper = self._place_keeper()
        known = _enter(REGISTRY, name).name
        line = await keeper.calls.line(known, None, keeper.timeout)
        yield list(line.holders)
        while True:
            former = line
            try:
                # Each answer is linearizable. Revisions are not compared: they fall when a backup is restored.
                line = await self._place_keeper().calls.line(known, former.revision, WATCH_SECONDS)
            except RaftError as error:
                if is_final(error):
                    raise
                await asyncio.sleep(PAUSE_SECONDS)
            if line.holders != former.holders:
                yield list(line.holders)


def _is_seconds(wait: object) -> bool:
    return isinstance(wait, int | float) and not isinstance(wait, bool) and not isnan(wait)


def _enter(prefix: str, name: str, value: bytes = b"", *, capacity: int = 1) -> Enter:
    """Raises: BadRequest."""
    most = MAX_NAME_CHARS - len(prefix)
    if type(name) is not str or not 1 <= len(name) <= most or not name.isprintable():
        raise BadRequest(f"a name is printable text of 1 to {most} characters, not {str(name)[:80]!r}")
    if type(value) is not bytes or len(value) > MAX_VALUE_BYTES:
        raise BadRequest(f"a value is bytes, {MAX_VALUE_BYTES} at most")
    return Enter(prefix + name, value, capacity)
