"""raftkit-sqlite: a Raft log and a key-value machine that survive power loss, each in one SQLite file.

Names are resolved on first use, so that loading the plugin does not load the database driver.
"""

from typing import TYPE_CHECKING

from raftkit_core.util.lazy import lazy_names

if TYPE_CHECKING:
    from raftkit_sqlite.kv_machine import SqliteKvStateMachine
    from raftkit_sqlite.kv_session import SqliteKvOptions
    from raftkit_sqlite.log_storage import SqliteLogStorage
    from raftkit_sqlite.options import SqliteOptions

__all__ = ["SqliteKvOptions", "SqliteKvStateMachine", "SqliteLogStorage", "SqliteOptions"]


if not TYPE_CHECKING:  # or type checkers would accept every name
    __getattr__, __dir__ = lazy_names(
        __name__,
        {
            ".kv_machine": "SqliteKvStateMachine",
            ".kv_session": "SqliteKvOptions",
            ".log_storage": "SqliteLogStorage",
            ".options": "SqliteOptions",
        },
    )
