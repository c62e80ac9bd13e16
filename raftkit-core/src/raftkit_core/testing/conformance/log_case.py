"""Helpers for the log storage cases, and the hooks that an adapter's author overrides."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import TypeAlias

import msgspec

from raftkit_core.clock import SystemClock
from raftkit_core.plugins import load_plugins
from raftkit_core.storage.interface import LogBatch, RaftLogStorage
from raftkit_core.testing.conformance.kit import ConformanceKit, not_shown
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import NORMAL, Entry
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import LogId
from raftkit_core.types.vote import LeaderId, Vote

Opener: TypeAlias = Callable[[], RaftLogStorage]
"""A function that returns a new storage object for the same stored data at each call. A second call simulates a second
process, or a restart."""

NODE = "n1"

_data_dir: ContextVar[Path | None] = ContextVar("raftkit_kit_data_dir", default=None)
"""The folder of the running case. A context variable, because :func:`context` has no access to the case."""


def log_id(term: int, index: int, node_id: str = NODE) -> LogId:
    return LogId(LeaderId(term, node_id), index)


def entry(term: int, index: int, payload: bytes = b"x", *, kind: int = NORMAL, time_ms: int = 0) -> Entry:
    return Entry(log_id(term, index), time_ms, kind, payload)


def entries(term: int, start: int, stop: int, payload: bytes = b"x") -> list[Entry]:
    """Entries of one term, from index ``start`` up to ``stop`` (exclusive)."""
    return [entry(term, index, payload) for index in range(start, stop)]


def vote(term: int, node_id: str = NODE, *, committed: bool = False) -> Vote:
    return Vote(LeaderId(term, node_id), committed)


def context(node_id: str = NODE, group: str = "default") -> AdapterContext:
    """Return an adapter context whose ``data_dir`` is that of the running case."""
    return AdapterContext(node_id, clock=SystemClock(), group=group, data_dir=_data_dir.get())


def identity(node_id: str = NODE, group: str = "default") -> StoreIdentity:
    return StoreIdentity(node_id=node_id, store_id="5a" * 16, cluster="default", group=group)


def identity_with_lease(milliseconds: int) -> StoreIdentity:
    return msgspec.structs.replace(identity(), largest_lease_ms=milliseconds)


async def write(storage: RaftLogStorage, batch: LogBatch) -> None:
    """Write ``batch`` and wait until it is durable. The adapter's ``write`` may finish at once or return an
    awaitable.
    """
    pending = storage.write(batch)
    if pending is not None:
        await pending


async def read_all(storage: RaftLogStorage, start: int, stop: int, max_bytes: int = 1 << 30) -> list[Entry]:
    """Read all entries from ``start`` to ``stop`` (exclusive), with as many reads as that takes."""
    found: list[Entry] = []
    while start < stop:
        part = await storage.read(start, stop, max_bytes)
        assert part, f"read({start}, {stop}) gave nothing"
        got = [item.index for item in part]
        assert got == list(range(start, start + len(part))), f"read({start}, {stop}) gave {got[:10]}"
        assert got[-1] < stop, f"read({start}, {stop}) gave {got[-1]}"
        size = sum(len(item.payload) for item in part)
        assert len(part) == 1 or size <= max_bytes, f"L8: read({start}, {stop}, {max_bytes}) gave {size} bytes"
        found += part
        start = part[-1].index + 1
    return found


@asynccontextmanager
async def opened(opener: Opener, at: AdapterContext | None = None) -> AsyncIterator[RaftLogStorage]:
    """Open a log storage, and close it when the block ends. If the store is new, first save an identity record (its
    node and cluster), as a starting node does."""
    storage = opener()
    where = context() if at is None else at
    found = await storage.open(where)
    try:
        if found is None:
            await storage.save_identity(identity(where.node_id, where.group))
        yield storage
    finally:
        await storage.close()


class LogStorageCase(ConformanceKit):
    """Hooks for the author of a log storage.

    Set ``url`` or override :meth:`opener`. Overriding the other hooks enables more cases.
    """

    interface = RaftLogStorage
    url: str | None = None
    """The adapter URL of an installed plugin, as in ``--storage``. A relative path is resolved in ``folder``."""

    @contextmanager
    def in_folder(self, folder: Path) -> Iterator[None]:
        with super().in_folder(folder):
            # A store given by ``url`` is created with ``folder`` as its data_dir, so it must be opened with that too.
            token = _data_dir.set(None if self.url is None else folder)
            try:
                yield
            finally:
                _data_dir.reset(token)

    def opener(self) -> Opener:
        """Return a function that creates handles on one new, empty store. Its data must survive closing a handle."""
        if self.url is None:
            raise NotImplementedError("give url = '…' or opener() in the subclass")
        url, at = self.new_place(self.url)
        plugins = load_plugins()
        return lambda: plugins.log_storage(url, at)

    async def make_next_write_fail(self, storage: RaftLogStorage) -> None:
        """Make the next write of the open ``storage`` fail, as on a disk error."""
        not_shown(
            "what a failed write does",
            """
            async def make_next_write_fail(self, storage):
                ...  # for example, end the connection of storage, or make its driver raise once
            """,
        )

    async def damage_entry(self, opener: Opener, index: int) -> None:
        """Flip some bits in the payload of one entry of a closed store, bypassing the adapter."""
        not_shown(
            "that a damaged entry is found",
            """
            async def damage_entry(self, opener, index):
                ...  # for example: UPDATE log SET payload = 'pAyload' WHERE idx = index
            """,
        )

    async def remove_entry(self, opener: Opener, index: int) -> None:
        """Remove one entry of a closed store, bypassing the adapter. Each entry was written in a batch of its own, with
        the payload ``payload-INDEX-``."""
        not_shown(
            "that a missing entry is found",
            """
            async def remove_entry(self, opener, index):
                ...  # for example: DELETE FROM log WHERE idx = index
            """,
        )

    async def damage_vote(self, opener: Opener) -> None:
        """Flip some bits in the vote of a closed store, bypassing the adapter."""
        not_shown(
            "that a damaged vote is found",
            """
            async def damage_vote(self, opener):
                ...  # change one byte of the stored vote, but not its checksum
            """,
        )


__all__ = ["LogStorageCase", "entries", "log_id", "opened", "read_all", "vote", "write"]
