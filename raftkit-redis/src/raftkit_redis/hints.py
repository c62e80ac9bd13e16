"""Advice for changing a setting of a Redis server without losing data.

Editing ``redis.conf`` and restarting can lose all keys: with ``appendonly yes`` Redis loads only its append-only file,
and starts empty if there is none, even if its RDB file has data. ``CONFIG REWRITE`` has the same effect if the server
is killed before its first append-only file is complete.
"""

from raftkit_core.errors import StorageError

REBUILD_STATE = (
    "give the state machine another prefix (?prefix=NAME in its URL): the node then rebuilds its state, if its snapshot"
    " and log reach back far enough"
)


def change_setting(name: str, value: str) -> str:
    """Commands that change a setting now and for later starts."""
    return (
        f"run CONFIG SET {name} {value}; then, once INFO persistence shows aof_rewrite_in_progress:0 and "
        "aof_rewrite_scheduled:0, run CONFIG REWRITE, or the next restart forgets it (a server without redis.conf: add "
        f"--{name} {value} to the command that starts it)"
    )


SWITCH_FILE_ON = (
    "did this server have appendonly yes before its last restart? Then its append-only file holds what was written "
    "before, and CONFIG SET would overwrite that: copy the folder that CONFIG GET dir names, start another Redis on "
    "the copy with appendonly yes, and put its address into the storage URL. "
    f"If it had not: {change_setting('appendonly', 'yes')}"
)
"""Advice for a server without an append-only file."""


def as_damage[ErrorT: StorageError](error: ErrorT) -> ErrorT:
    """Mark an error that shows lost or changed data. A server that is away, full or misconfigured has no damage."""
    error.is_damage = True
    return error
