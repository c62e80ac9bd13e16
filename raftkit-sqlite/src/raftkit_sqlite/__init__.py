"""raftkit-sqlite: a Raft log and a key-value machine that survive power loss, each in one SQLite file.

Names are resolved on first use, so that loading the plugin does not load the database driver.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkit_core.util.moved import keep_importable
from raftkit_sqlite._moved import MOVED

if TYPE_CHECKING:
    from raftkit_sqlite.kv_machine import SqliteKvStateMachine
    from raftkit_sqlite.kv_session import SqliteKvOptions
    from raftkit_sqlite.log_storage import SqliteLogStorage
    from raftkit_sqlite.options import SqliteOptions

keep_importable(MOVED)

__all__ = ["SqliteKvOptions", "SqliteKvStateMachine", "SqliteLogStorage", "SqliteOptions"]

_HOMES = {
    "SqliteKvOptions": "kv_session",
    "SqliteKvStateMachine": "kv_machine",
    "SqliteLogStorage": "log_storage",
    "SqliteOptions": "options",
}


def __getattr__(name: str) -> object:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module(f"{__name__}.{home}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
