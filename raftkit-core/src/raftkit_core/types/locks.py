"""Places in the lines of names: what locks, semaphores, elections and registries are made of."""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec

MAX_NAME_CHARS = 512
MAX_VALUE_BYTES = 1024
MAX_CAPACITY = 2**31 - 1

LockName: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME_CHARS)]
LockValue: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=MAX_VALUE_BYTES)]
Capacity: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=MAX_CAPACITY)]


class Enter(msgspec.Struct, frozen=True, array_like=True, tag="place_enter"):
    """Enter the line of ``name``. Sent as a write of a session; its serial names the place.

    ``capacity``: this place accepts at most so many holders, itself included; 0 for any number. ``now_or_never``: do
    not wait in line.
    """

    name: LockName
    value: LockValue = b""
    capacity: Capacity = 1
    now_or_never: bool = False


class Entered(msgspec.Struct, frozen=True, array_like=True):
    """State of a place. ``token`` is 0 while it waits, and None if it did not enter."""

    token: int | None
    slot: int = 0


class Granted(msgspec.Struct, frozen=True, array_like=True):
    """A granted place of a session."""

    place: int
    token: int
    slot: int


class Holder(msgspec.Struct, frozen=True):
    """A place that is held. ``session`` is the id of its client's session; ``token`` grows with each holder."""

    value: bytes
    session: int
    token: int


class Line(msgspec.Struct, frozen=True, kw_only=True):
    """The line of a name. ``revision`` grows with each change; of two answers the one with the greater is newer."""

    name: str
    revision: int
    holders: list[Holder]
    """In the order in which they were granted."""
    waiting: int
