"""Commands of the system machine, raftkit's built-in state machine for sessions and locks. They are written to the log
in entries addressed to ``system/1``."""

from typing import Annotated, TypeAlias

import msgspec

from raftkit_core.types.autopilot import AutopilotPolicy
from raftkit_core.types.decoding import strictly
from raftkit_core.types.divergence import Divergence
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
    """Enable the feature version ``level`` of the state machine ``machine`` from this entry on. A leader proposes this
    when every member's code supports that version. Result: the current version, which never falls."""

    machine: str
    level: Annotated[int, msgspec.Meta(ge=2)]


class Leave(msgspec.Struct, frozen=True, array_like=True, tag="place_leave"):
    """Release a lock, or withdraw a lock request that still waits. Safe to retry.

    ``place`` is the request's sequence number in the session. If the request itself arrives only after this command, it
    is refused. The client has received all results up to the sequence number ``floor``, so the cluster may forget them.

    Result: ``(existed, was_granted)``, or ``SessionFull`` if nothing was changed.
    """

    session: SessionId
    place: Serial
    floor: Floor = 0


class RaiseTokens(msgspec.Struct, frozen=True, array_like=True, tag="tokens_raise"):
    """Raise the base of fencing tokens, so that a restored cluster's tokens are greater than the former cluster's.

    A token is the base plus a log index. A leader proposes this command if the current base was not set by its own
    cluster, whose id is ``cluster``. It derives ``base`` from the wall clock. Result: the base now in use.
    """

    cluster: str
    base: Annotated[int, msgspec.Meta(ge=0, le=MAX_SERIAL)]


class OpenOwnedSession(OpenSession, frozen=True, tag="session_open_owned"):
    """Like :class:`OpenSession`, but also records the client's process and the leader's wall clock, which are only
    shown to operators."""

    owner: Owner
    wall_ms: int


class EvictSession(msgspec.Struct, frozen=True, array_like=True, tag="session_evict"):
    """Evict a session: no leader renews it from now on. The session keeps its locks until it expires. Result: its time
    to live in milliseconds; None if there is no such session."""

    session: SessionId


class NoteWallClock(msgspec.Struct, frozen=True, array_like=True, tag="wall_clock"):
    """Record the leader's wall clock at this entry, to compute the ages of locks. The timestamps of entries (cluster
    time) cannot give these ages, because that clock stands still between the last entry of one leader and the election
    of the next."""

    wall_ms: int


class SetPolicy(msgspec.Struct, frozen=True, array_like=True, tag="autopilot_policy"):
    """Set the policy of autopilot for the cluster with the id ``cluster_id``; None turns autopilot off."""

    cluster_id: str
    policy: AutopilotPolicy | None


class SetBarred(msgspec.Struct, frozen=True, array_like=True, tag="autopilot_barred"):
    """Keep autopilot from admitting the nodes ``ids``, or allow it again."""

    ids: tuple[str, ...]
    is_barred: bool


class SetFoundWrong(msgspec.Struct, frozen=True, array_like=True, tag="found_wrong"):
    """Record which states a majority of the cluster ``cluster_id`` has found wrong, each as the id of the member's
    store and its alarm. The last such command is part of the state."""

    cluster_id: str = ""
    alarms: tuple[tuple[str | None, Divergence], ...] = ()


class RecordTypes(msgspec.Struct, frozen=True, array_like=True, tag="record_types"):
    """Record the stored types of a machine whose commands run on the leader. Only a leader with exactly these types
    runs commands, and a node that lacks one stops. Empty ``types`` clear the record before an edit."""

    types: dict[str, str]


class DateLeases(msgspec.Struct, frozen=True, array_like=True, tag="lease_dates"):
    """Change the dates of the leases of ``kv/1`` in the cluster ``cluster_id``; see :mod:`.lease_dates`.

    The leases up to the id ``mark`` were granted before this entry. The lease ``renewed`` may be kept alive for
    ``ahead_ms`` after it without a further entry. 0 stands for no lease.
    """

    cluster_id: str
    mark: Floor = 0
    renewed: Floor = 0
    ahead_ms: Floor = 0
    unused_marks: tuple[Serial, ...] = ()
    unused_renewals: tuple[Serial, ...] = ()


# The result of Enter (a lock request) is normally ``(token, slot)``: the fencing token, which is 0 while the request
# waits, and a number from 0 that distinguishes simultaneous holders. The result is None if the lock is taken and the
# request must not wait, and ``TooManyPlaces`` if there are too many lock requests.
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
    | SetPolicy
    | SetBarred
    | SetFoundWrong
    | RecordTypes
    | DateLeases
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
