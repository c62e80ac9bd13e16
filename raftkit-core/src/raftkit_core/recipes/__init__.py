"""Types of locks, elections and registries, for annotations. The calls are methods of every client."""

from __future__ import annotations

from raftkit_core.network.locks import Lock, LockClient, Registration
from raftkit_core.network.places import Held
from raftkit_core.network.sync_locks import SyncHeld, SyncLock
from raftkit_core.types.places import Holder

__all__ = ["Held", "Holder", "Lock", "LockClient", "Registration", "SyncHeld", "SyncLock"]
