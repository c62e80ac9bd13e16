"""Commands and results for locks, semaphores, elections and registries."""

from typing import Annotated, TypeAlias

import msgspec

LOCK = "lock/"
SEMAPHORE = "semaphore/"
ELECTION = "elect/"
REGISTRY = "register/"

MAX_NAME_CHARS = 512
MAX_VALUE_BYTES = 1024
MAX_CAPACITY = 2**31 - 1

LockName: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME_CHARS)]
LockValue: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=MAX_VALUE_BYTES)]
Capacity: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=MAX_CAPACITY)]


class Enter(msgspec.Struct, frozen=True, array_like=True, tag="place_enter"):
    """Request the lock ``name``. Sent as a session write, whose sequence number identifies the lock request.

    ``capacity``: maximum number of holders that this request accepts, itself included; 0 for no limit.
    ``now_or_never``: do not queue if the lock is taken.
    """

    name: LockName
    value: LockValue = b""
    capacity: Capacity = 1
    now_or_never: bool = False


class Entered(msgspec.Struct, frozen=True, array_like=True):
    """State of a lock request. ``token`` is the fencing token once the lock is granted, 0 while the request waits, and
    None if the request was not queued. ``slot`` is a number from 0 that distinguishes simultaneous holders."""

    token: int | None
    slot: int = 0


class Granted(msgspec.Struct, frozen=True, array_like=True):
    """A granted lock request of a session. ``place`` is the request's sequence number, ``token`` its fencing token, and
    ``slot`` a number from 0 that distinguishes simultaneous holders."""

    place: int
    token: int
    slot: int


class Holder(msgspec.Struct, frozen=True):
    """A holder of a lock. ``session`` is the id of its client's session. ``token`` is its fencing token, which is
    greater for later holders."""

    value: bytes
    session: int
    token: int


class Line(msgspec.Struct, frozen=True, kw_only=True):
    """The holders of a lock name and the length of its wait queue. ``revision`` grows with each change."""

    name: str
    revision: int
    holders: list[Holder]
    """The current holders, in the order in which they acquired the lock."""
    waiting: int


def given_name(name: str) -> str:
    """Return the name that a program has given, without the kind that precedes it: ``report`` for ``lock/report``."""
    return name.partition("/")[2] if name.startswith((LOCK, SEMAPHORE, ELECTION, REGISTRY)) else name


__all__ = ["Holder"]
