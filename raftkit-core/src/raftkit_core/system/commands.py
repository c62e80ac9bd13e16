"""Commands of the system machine: the body of an entry addressed to ``system/1``."""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec

from raftkit_core.types.decoding import strictly
from raftkit_core.types.locks import Enter
from raftkit_core.types.session import MAX_SERIAL, MAX_TTL_MS, MIN_TTL_MS, Owner

SessionId = Annotated[int, msgspec.Meta(ge=1, le=MAX_SERIAL)]
Serial = Annotated[int, msgspec.Meta(ge=1, le=MAX_SERIAL)]
Floor = Annotated[int, msgspec.Meta(ge=0, le=MAX_SERIAL)]


class OpenSession(msgspec.Struct, frozen=True, array_like=True, tag="session_open"):
    """Open a client session. Result: the session's id, which is the entry's index; or ``TooManySessions``."""

    ttl_ms: Annotated[int, msgspec.Meta(ge=MIN_TTL_MS, le=MAX_TTL_MS)]


class CloseSession(msgspec.Struct, frozen=True, array_like=True, tag="session_close"):
    """Close a client session. Result: whether there was such a session."""

    session: SessionId


class ExpireSessions(msgspec.Struct, frozen=True, array_like=True, tag="session_expire"):
    """Close sessions that were not renewed during their time to live. Proposed by a leader with a valid lease. Result:
    the number of closed sessions."""

    sessions: tuple[SessionId, ...]


class RaiseLevel(msgspec.Struct, frozen=True, array_like=True, tag="level_raise"):
    """From this entry on, the cluster applies ``machine`` at the feature version ``level``. Proposed by a leader when
    every member's code knows the level. Result: the current level, which never falls."""

    machine: str
    level: Annotated[int, msgspec.Meta(ge=2)]


class Leave(msgspec.Struct, frozen=True, array_like=True, tag="place_leave"):
    """Release or withdraw the lock request whose sequence number in the session is ``place``; if that request arrives
    later, it is refused. ``floor`` acknowledges results of the session, as with its writes. Safe to retry. Result:
    ``(existed, was_granted)``, or ``SessionFull`` if nothing was changed."""

    session: SessionId
    place: Serial
    floor: Floor = 0


class RaiseTokens(msgspec.Struct, frozen=True, array_like=True, tag="tokens_raise"):
    """Raise all later fencing tokens above those of earlier clusters with this state. Proposed by a leader whose
    ``cluster`` has not done so yet; ``base`` comes from the wall clock. Result: the base in force."""

    cluster: str
    base: Annotated[int, msgspec.Meta(ge=0, le=MAX_SERIAL)]


class OpenOwnedSession(OpenSession, frozen=True, tag="session_open_owned"):
    """As :class:`OpenSession`, with the client's process and the leader's wall clock, for display."""

    owner: Owner
    wall_ms: int


class EvictSession(msgspec.Struct, frozen=True, array_like=True, tag="session_evict"):
    """No leader renews the session from now on. It keeps its locks until it expires. Result: its time to live in
    milliseconds; None if there is no such session."""

    session: SessionId


class NoteWallClock(msgspec.Struct, frozen=True, array_like=True, tag="wall_clock"):
    """The leader's wall clock at this entry, for the ages of locks. Cluster time alone cannot give them: each election
    drops the time since the last entry."""

    wall_ms: int


# The result of Enter (a lock request) is ``(token, slot)``, with token 0 while it waits; None if the lock is taken and
# the request must not wait; or ``TooManyPlaces``.
SystemCommand: TypeAlias = (
    OpenSession
    | CloseSession
    | ExpireSessions
    | RaiseLevel
    | Enter
    | Leave
    | RaiseTokens
    | OpenOwnedSession
    | EvictSession
    | NoteWallClock
)

_encoder = msgspec.msgpack.Encoder()
_decode = strictly(msgspec.msgpack.Decoder(SystemCommand, strict=True).decode)


def encode_system_command(command: SystemCommand) -> bytes:
    return _encoder.encode(command)


def decode_system_command(body: bytes) -> SystemCommand:
    """Raises: msgspec.DecodeError."""
    command: SystemCommand = _decode(body)
    return command


def encode_system_result(result: object) -> bytes:
    return _encoder.encode(result)


def decode_system_result(body: bytes) -> object:
    return msgspec.msgpack.decode(body)
