"""Request and response bodies of ``/v1/places``: locks, elections and registries. A "place" is a lock request."""

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from raftkit_core.errors import BadRequest
from raftkit_core.types.locks import MAX_VALUE_BYTES, Capacity, Enter, Holder, Line, LockName
from raftkit_http.protocol.schema import MAX_SAFE_INT, Request, Serial, SessionText, one_of_bytes, text_of

MAX_WAIT_MS = 60_000

WaitMs = Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)]
CutShort = Annotated[str, Meta(description="Why the response comes before wait_ms is over. Ask again.")] | UnsetType


class EnterRequest(Request, kw_only=True):
    """Body of ``POST /v1/places``. ``serial`` is a new sequence number of the session, and identifies the lock request
    from then on. ``capacity`` is the maximum number of holders, or 0 for no limit. The response comes when the lock is
    granted, or after ``wait_ms``; send the same request again to keep waiting."""

    session: SessionText
    serial: Serial
    acknowledged_floor: Annotated[int, Meta(ge=0, lt=MAX_SAFE_INT)] = 0
    name: LockName
    value: str | UnsetType = UNSET
    value_b64: bytes | UnsetType = UNSET
    capacity: Capacity = 1
    now_or_never: bool = False
    wait_ms: WaitMs = 0

    def to_enter(self) -> Enter:
        """Raises: BadRequest."""
        is_given = self.value is not UNSET or self.value_b64 is not UNSET
        value = one_of_bytes("value", self.value, self.value_b64) if is_given else b""
        if len(value) > MAX_VALUE_BYTES:
            raise BadRequest(f"the value has {len(value)} bytes, at most {MAX_VALUE_BYTES} are allowed")
        return Enter(self.name, value, self.capacity, self.now_or_never)


class EnteredAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a lock request. ``token`` is the fencing token, a number that increases with each grant. It is 0
    while the request is in the wait queue, and null if it was released, or ``now_or_never`` forbade waiting."""

    token: int | None
    slot: int
    wait_cut_short: CutShort = UNSET


class GrantedRequest(Request):
    """Body of ``POST /v1/places/granted``, which waits up to ``wait_ms`` until the session has a granted lock request
    with a fencing token above ``after``."""

    session: SessionText
    after: Annotated[int, Meta(ge=0, lt=MAX_SAFE_INT)] = 0
    wait_ms: WaitMs = 0


class GrantedBody(msgspec.Struct, frozen=True, kw_only=True):
    """A granted lock request. ``place`` identifies it by the sequence number (``serial``) with which it was made.
    ``token`` is its fencing token."""

    place: int
    token: int
    slot: int


class GrantedAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The session's granted lock requests whose fencing token is above the request's ``after``; empty if none was
    granted in time."""

    granted: list[GrantedBody]
    wait_cut_short: CutShort = UNSET


class LeaveRequest(Request):
    """Body of ``POST /v1/places/leave``, which releases a lock or withdraws a waiting lock request. ``place`` is the
    sequence number (``serial``) with which the lock was requested."""

    session: SessionText
    place: Serial
    acknowledged_floor: Annotated[int, Meta(ge=0, lt=MAX_SAFE_INT)] = 0


class PlaceLeftAnswer(msgspec.Struct, frozen=True, kw_only=True):
    existed: bool


class HolderBody(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One holder of a lock. ``session`` is the numeric id of the holder's client session, which is the last part of the
    session's identifying string. ``token`` is the holder's fencing token."""

    session: int
    token: int
    value: str | UnsetType = UNSET
    value_b64: bytes | UnsetType = UNSET

    @classmethod
    def of(cls, holder: Holder) -> HolderBody:
        text = text_of(holder.value)
        if text is None:
            return cls(session=holder.session, token=holder.token, value_b64=holder.value)
        return cls(session=holder.session, token=holder.token, value=text)

    def to_holder(self) -> Holder:
        return Holder(one_of_bytes("value", self.value, self.value_b64), self.session, self.token)


class LineAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The holders of a lock in the order of their grants, and the number of waiters. Of two responses, the one with the
    greater ``revision`` is newer."""

    name: str
    revision: int
    holders: list[HolderBody]
    waiting: int
    wait_cut_short: CutShort = UNSET

    @classmethod
    def of(cls, line: Line, cut_short: CutShort = UNSET) -> LineAnswer:
        return cls(
            name=line.name,
            revision=line.revision,
            holders=[HolderBody.of(holder) for holder in line.holders],
            waiting=line.waiting,
            wait_cut_short=cut_short,
        )

    def to_line(self) -> Line:
        return Line(
            name=self.name,
            revision=self.revision,
            holders=[holder.to_holder() for holder in self.holders],
            waiting=self.waiting,
        )
