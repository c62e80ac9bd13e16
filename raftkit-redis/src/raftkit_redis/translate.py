"""Turns redis-py's exceptions into raftkit's."""

import asyncio
import re

from redis import exceptions as driver

from raftkit_core.errors import StorageError, StorageFull
from raftkit_redis.hints import change_setting

CONNECTION_ERRORS: tuple[type[Exception], ...] = (
    driver.ConnectionError,
    driver.TimeoutError,
    asyncio.TimeoutError,
    OSError,
    EOFError,
)
"""The connection failed; the outcome of the command is unknown."""

DRIVER_ERRORS: tuple[type[Exception], ...] = (driver.RedisError, *CONNECTION_ERRORS)
"""All exceptions of the driver."""

STORAGE_ERRORS: tuple[type[Exception], ...] = (StorageError, *DRIVER_ERRORS)

_REPLIES: tuple[tuple[str, type[StorageError], str, str], ...] = (
    (
        "OOM",
        StorageFull,
        "Redis reached its memory limit and refuses writes",
        change_setting("maxmemory", "BYTES") + ", with more BYTES than now; then start the node again",
    ),
    (
        "MISCONF",
        StorageError,
        "Redis refuses writes because it cannot persist to its disk",
        "look at the Redis log; free or repair the disk of its `dir`, then start the node again",
    ),
    (
        "READONLY",
        StorageError,
        "this Redis became a replica and refuses writes",
        "give the node its own Redis that replicates nothing; if this one follows another by mistake, run "
        "REPLICAOF NO ONE and start the node again, which then finds out whether its log is still there",
    ),
    (
        "NOREPLICAS",
        StorageError,
        "Redis refuses writes because too few replicas are attached",
        "give the node its own Redis: a raft log needs no replicas, and this server demands some "
        "(min-replicas-to-write)",
    ),
    (
        "NOPERM",
        StorageError,
        "the Redis user may not run a command or touch a key that is needed",
        "grant it ~{PREFIX}:* and +@read +@write +@scripting +@connection +info +config|get +pubsub|numsub "
        "+memory|usage, and where the server has it +waitaof",
    ),
    (
        "WRONGTYPE",
        StorageError,
        "a key of this prefix has other data than a raftkit log",
        "choose another prefix: add `?prefix=NAME` to the storage URL",
    ),
    ("LOADING", StorageError, "Redis is still loading its data", "wait until it has loaded, then start the node again"),
    (
        "BUSY",
        StorageError,
        "Redis is busy with another program's script",
        "keep other programs off the Redis of a raft log",
    ),
)


def translate(error: BaseException, *, location: str, subject: str, verb: str) -> StorageError:
    """The typed error for ``error``. ``location`` must not contain secrets.

    If the password is refused, Redis's own message is left out, because it may quote the password.
    """
    if isinstance(error, StorageError):
        return error
    text = str(error)
    if isinstance(error, driver.AuthenticationError) or text.startswith(("WRONGPASS", "NOAUTH", "invalid username")):
        return StorageError(
            f"Redis at {location} refuses the user name or password",
            subject=subject,
            verb=verb,
            hint="give them as redis://USER@host?password_env=VARIABLE, or password_file=PATH",
        )
    for prefix, kind, meaning, hint in _REPLIES:
        if re.search(rf"(^|[-@ ]){prefix}\b", text) or _is_reply_of(error, prefix):
            return kind(f"{meaning} ({location}): {text}", subject=subject, verb=verb, hint=hint)
    if isinstance(error, asyncio.TimeoutError | driver.TimeoutError):
        return StorageError(
            f"Redis at {location} did not answer in time",
            subject=subject,
            verb=verb,
            hint="is the server stopped, overloaded or unreachable? See timeout_ms and loading_timeout_ms of the URL",
        )
    if isinstance(error, driver.ConnectionError | OSError | EOFError):
        return StorageError(
            f"no connection to Redis at {location}: {text}",
            subject=subject,
            verb=verb,
            hint="start the server, or correct host, port and certificates in the storage URL",
        )
    return StorageError(
        f"Redis at {location} answered: {text}",
        subject=subject,
        verb=verb,
        hint="check the database number after the port in the URL, the server's version, and its log",
    )


def _is_reply_of(error: BaseException, prefix: str) -> bool:
    """Whether ``error`` is a Redis error reply that starts with the word ``prefix``. redis-py removes that word from
    the message if it has an exception class for it."""
    classes: dict[str, type[BaseException]] = {
        "OOM": driver.OutOfMemoryError,
        "READONLY": driver.ReadOnlyError,
        "LOADING": driver.BusyLoadingError,
        "NOPERM": driver.NoPermissionError,
    }
    kind = classes.get(prefix)
    return kind is not None and isinstance(error, kind)
