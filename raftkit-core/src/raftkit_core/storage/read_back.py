"""Reads a saved identity back, because a storage that saves it field by field may drop some.

Only ``open`` returns the identity, and a handle may refuse to be opened twice. So the check needs a second handle,
which can be made only for a storage that came from a URL.
"""

import logging
from collections.abc import Callable

import msgspec

from raftkit_core.errors import PluginError
from raftkit_core.storage.interface import RaftLogStorage
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.util.upgrade_hints import upgrade_hint

logger = logging.getLogger("raftkit.runtime")

_OWN_MODULES = ("raftkit_core", "raftkit_sqlite", "raftkit_redis")
"""In every release, the storages of these packages keep the identity as one encoded value."""
_DISPENSABLE = ("settling", "skips", "has_snapshot_in", "python")
"""A lost ``settling`` only delays a level, a lost ``has_snapshot_in`` only keeps a node from rejoining by itself, a
lost ``python`` is as in a store of 0.1.24, and a request to skip an entry checks for itself that ``skips`` is
kept."""


def set_maker(storage: RaftLogStorage, make: Callable[[], RaftLogStorage] | None) -> None:
    """Record how to make another handle on the store of ``storage``; None if the application holds this one."""
    if type(storage).__module__.partition(".")[0] not in _OWN_MODULES:
        vars(storage)["_make_another"] = make


class CheckedHandle:
    """Saves identities in an open log storage, and reads them back. Each check closes ``storage`` and replaces it."""

    def __init__(self, storage: RaftLogStorage, context: AdapterContext) -> None:
        self.storage = storage
        self._context = context

    async def close(self) -> None:
        await self.storage.close()

    async def save(self, identity: StoreIdentity, former: StoreIdentity) -> None:
        """Save ``identity``. Raises: PluginError if the storage has not kept it; ``former`` is then saved again."""
        if lost := [name for name in await self._lost_fields(identity) if name not in _DISPENSABLE]:
            await self.storage.save_identity(former)
            raise self._refusal(lost)

    async def save_first(self, identity: StoreIdentity) -> None:
        """Save the identity of a new store, and warn if the storage drops fields that only tools set.

        Raises: PluginError if it drops others.
        """
        if vars(self.storage).get("_make_another"):
            optional = {"skipped": (), "skips": (), "needs_index_jump": False}  # these values mean the same as none
            lost = await self._lost_fields(msgspec.structs.replace(identity, **optional))
            if lost == ["identity"]:
                logger.warning("the storage %s has lost its data when it was closed", type(self.storage).__name__)
            elif set(lost) - set(optional):
                raise self._refusal(lost)
            elif lost:
                refusal = self._refusal(lost)
                logger.warning("%s, so restore, recover or skip will be refused: %s", refusal.message, refusal.hint)
        await self.storage.save_identity(identity)

    async def _lost_fields(self, identity: StoreIdentity) -> list[str]:
        """Save ``identity``, and return the names of the fields that are read back differently."""
        await self.storage.save_identity(identity)
        make = vars(self.storage).get("_make_another")
        if make is None or (other := make()) is self.storage:
            return []
        await self.storage.close()
        self.storage = other
        found = await other.open(self._context)
        if found is None:
            return ["identity"]
        return [name for name in identity.__struct_fields__ if getattr(found, name) != getattr(identity, name)]

    def _refusal(self, lost: list[str]) -> PluginError:
        hint = f"it must store the identity as one encoded value: {upgrade_hint(self.storage)}"
        return PluginError(f"the storage {type(self.storage).__name__} does not keep {', '.join(lost)}", hint=hint)
