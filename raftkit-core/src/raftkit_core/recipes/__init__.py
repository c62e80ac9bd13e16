"""Types of locks, elections and registries, for annotations. The calls are methods of every client."""

from __future__ import annotations

from raftkit_core.locks.api import Lock, LockClient, Registration
from raftkit_core.locks.blocking import SyncHeld, SyncLock
from raftkit_core.locks.client import Held
from raftkit_core.types.locks import Holder

__all__ = ["Held", "Holder", "Lock", "LockClient", "Registration", "SyncHeld", "SyncLock"]
