"""Kills a store at each of its syncs, opens it again, and then cuts the power."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from raftkit_core.errors import StorageError
from raftkit_core.testing.power import Killed, UnsyncedFiles
from raftkit_core.types.adapter import AdapterContext

Use = Callable[[Any], Awaitable[object]]
"""Does something with an open adapter."""


async def loss_after_kill(
    folder: Path, make: Callable[[], Any], context: AdapterContext, fill: Use, read: Use
) -> str | None:
    """Describe the first loss of something that the second life has seen, or return None. ``fill`` writes to an empty
    store, and ``read`` returns all that a store holds."""

    @asynccontextmanager
    async def opened() -> AsyncIterator[tuple[Any, object]]:
        adapter = make()
        try:
            yield adapter, await adapter.open(context)
        finally:
            await adapter.close()

    kills: list[Killed] = []

    def keep(descriptor: int | None) -> None:
        if (killed := first_life.killed()) is not None and killed not in kills:
            kills.append(killed)

    with UnsyncedFiles(folder) as first_life:
        first_life.before_sync = keep
        async with opened() as (adapter, _):
            empty = await read(adapter)
            await fill(adapter)
    for number, killed in enumerate(kills):
        when = f"after a kill before sync {number}, a start and a power loss"
        with UnsyncedFiles(folder) as files:
            files.continue_after(killed)
            async with opened() as (adapter, identity):
                if identity is None and await read(adapter) == empty:
                    await fill(adapter)  # this relies on the folders and files that the first life has made
                seen = await read(adapter)
                files.cut()
            files.restore()
        try:
            async with opened() as (adapter, kept_identity):
                found = await read(adapter)
        except StorageError as error:
            return f"{when}: {error.message}"
        if identity not in (None, kept_identity):
            return f"{when}, the identity is {kept_identity}, but that start had {identity}"
        if found != seen:
            return f"{when}, the store holds {found!s:.200}, but that start had {seen!s:.200}"
    return None
