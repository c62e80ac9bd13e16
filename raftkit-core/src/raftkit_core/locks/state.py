"""The replicated lock table: holders and wait queues of locks, semaphores, elections and registries.

A session queues a lock request for a name; the request stays until it is released or the session ends.
:meth:`LockTable.grant` grants requests strictly in queue order, while capacity allows. Pure and deterministic.
"""

import sys
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from heapq import heapify, heappop, heappush

import msgspec

from raftkit_core.errors import StorageCorrupt, TooManyPlaces
from raftkit_core.types.locks import Capacity, LockName, LockValue

MAX_SESSION_LOCK_REQUESTS = 1024
MAX_LOCK_REQUESTS = 20_000

LOCK_RECORD = b"place/"

Change = tuple[bytes, bytes | None]
LockRequestId = tuple[int, int]
"""Identifies a lock request: the id of its session, and the sequence number of the session write that made it."""


class Limits(msgspec.Struct, frozen=True):
    """Limits of the lock table. They affect the results of ``system/1``, the built-in state machine for sessions and
    locks, so they must be the same on all nodes. Tests use lower limits."""

    session_requests: int = MAX_SESSION_LOCK_REQUESTS
    places: int = MAX_LOCK_REQUESTS


class LockRecord(msgspec.Struct, array_like=True):
    """One lock request. ``token`` is its fencing token once it is granted, and 0 while it waits."""

    name: LockName
    value: LockValue
    capacity: Capacity
    """Maximum number of holders that this request accepts, itself included; 0 for no limit."""
    since: int
    """Log index of the request, which gives its position in the wait queue."""
    token: int = 0
    slot: int = 0
    wall_ms: int = 0
    """Wall-clock time of its grant, or of its request while it waits; 0 if unknown. For display only."""


class Line:
    """The holders and the wait queue of one lock name."""

    __slots__ = ("capacities", "free_slots", "held", "waiting")

    def __init__(self) -> None:
        self.waiting: OrderedDict[LockRequestId, LockRecord] = OrderedDict()
        self.held: OrderedDict[LockRequestId, LockRecord] = OrderedDict()
        """The granted requests, in the order in which they were granted."""
        self.capacities: Counter[int] = Counter()
        """Maps each ``capacity`` (limit on holders) to the number of holders that requested it. The smallest key is the
        limit that applies. Holders with capacity 0 (no limit) are not counted."""
        self.free_slots: list[int] = []
        """A min-heap of the slots that former holders have released. A slot is a holder's number: each new holder gets
        the smallest one that is not in use. The free and the used slots together form a range from 0 without gaps."""

    def has_room_for(self, record: LockRecord) -> bool:
        smallest = min(self.capacities, default=sys.maxsize)
        return len(self.held) < min(smallest, record.capacity or sys.maxsize)

    def grant(self, request_id: LockRequestId, record: LockRecord, token: int) -> None:
        record.token = token
        record.slot = heappop(self.free_slots) if self.free_slots else len(self.held)
        self._hold(request_id, record)

    def _hold(self, request_id: LockRequestId, record: LockRecord) -> None:
        self.held[request_id] = record
        if record.capacity:
            self.capacities[record.capacity] += 1

    def restore(self, request_id: LockRequestId, record: LockRecord) -> None:
        if record.token:
            self._hold(request_id, record)
        else:
            self.waiting[request_id] = record

    def restore_slots(self) -> None:
        used = {record.slot for record in self.held.values()}
        if not all(0 <= slot <= MAX_LOCK_REQUESTS for slot in used):
            raise ValueError("its slot is out of range")
        self.free_slots = [slot for slot in range(max(used, default=0)) if slot not in used]
        heapify(self.free_slots)

    def remove(self, request_id: LockRequestId, record: LockRecord) -> None:
        if not record.token:
            del self.waiting[request_id]
            return
        del self.held[request_id]
        heappush(self.free_slots, record.slot)
        if record.capacity:
            self.capacities[record.capacity] -= 1
            if not self.capacities[record.capacity]:
                del self.capacities[record.capacity]


class News:
    """The lock names and sessions that changed since the last :meth:`clear`. Used to wake the long polls that wait for
    them."""

    __slots__ = ("names", "sessions")

    def __init__(self) -> None:
        self.names: dict[str, None] = {}
        """Names whose holders or wait queue changed."""
        self.sessions: dict[int, None] = {}
        """Sessions with a lock request that was granted or removed."""

    def clear(self) -> None:
        self.names.clear()
        self.sessions.clear()


class LockTable:
    """All lock requests of the cluster, granted or waiting.

    After each change, :meth:`grant` must be called for the affected lock names. Within one log entry, releases must
    come before grants. All grants of an entry share one fencing token, so a holder could otherwise get the same token
    as the holder that it replaces.
    """

    def __init__(self, limits: Limits | None = None) -> None:
        self.limits = Limits() if limits is None else limits
        self._lines: dict[str, Line] = {}
        self._by_session: dict[int, dict[int, LockRecord]] = {}
        self._count = 0
        self._changed: set[LockRequestId] = set()
        self.news = News()
        self.wall_ms = 0
        """Wall-clock time of the entry that is being applied; 0 if unknown."""
        self.revision = 0
        """The version of the table: a log index at or after its last change, and before its next change. Revisions can
        be compared across nodes: the table with the greater revision is at least as new."""

    def __len__(self) -> int:
        return self._count

    # --- queries ----------------------------------------------------------------------------------------------------

    def get(self, session: int, serial: int) -> LockRecord | None:
        return self._by_session.get(session, {}).get(serial)

    def of_session(self, session: int) -> Mapping[int, LockRecord]:
        """The session's lock requests by sequence number."""
        return self._by_session.get(session, {})

    def line(self, name: str) -> Line | None:
        return self._lines.get(name)

    def names(self, prefix: str = "") -> Iterator[str]:
        """Names with at least one lock request, sorted."""
        return iter(sorted(name for name in self._lines if name.startswith(prefix)))

    def is_free(self, record: LockRecord) -> bool:
        """Whether this lock request would be granted at once."""
        queue = self._lines.get(record.name)
        return queue is None or (not queue.waiting and queue.has_room_for(record))

    # --- changes ----------------------------------------------------------------------------------------------------

    def enter(self, request_id: LockRequestId, record: LockRecord) -> TooManyPlaces | None:
        """Append a lock request to the wait queue of its name. Returns an error if a limit is reached."""
        session = request_id[0]
        if len(self._by_session.get(session, ())) >= self.limits.session_requests:
            return TooManyPlaces(
                f"the session {session} has {self.limits.session_requests} places, the most it may have"
            )
        if self._count >= self.limits.places:
            return TooManyPlaces(f"the cluster has {self.limits.places} places, the most it may have")
        record.wall_ms = self.wall_ms
        self._add(request_id, record)
        self._lines[record.name].waiting[request_id] = record
        self._changed.add(request_id)
        self.news.names[record.name] = None
        return None

    def _add(self, request_id: LockRequestId, record: LockRecord) -> None:
        session, serial = request_id
        self._by_session.setdefault(session, {})[serial] = record
        self._count += 1
        if record.name not in self._lines:
            self._lines[record.name] = Line()

    def leave(self, request_id: LockRequestId) -> LockRecord | None:
        """Remove a lock request, granted or waiting; return it if it existed."""
        session, serial = request_id
        places = self._by_session.get(session, {})
        record = places.pop(serial, None)
        if record is None:
            return None
        if not places:
            del self._by_session[session]
        self._lines[record.name].remove(request_id, record)
        self._count -= 1
        self._changed.add(request_id)
        self.news.sessions[request_id[0]] = None
        self.news.names[record.name] = None
        return record

    def end(self, session: int) -> list[str]:
        """Remove all lock requests of a session; return the names of the affected locks."""
        places = [self.leave((session, serial)) for serial in list(self.of_session(session))]
        return [record.name for record in places if record is not None]

    def grant(self, names: Iterable[str], token: int) -> None:
        """Grant the oldest waiting requests of the locks ``names``, as many as their limits on holders allow. Each gets
        the fencing token ``token``."""
        for name in dict.fromkeys(names):
            queue = self._lines.get(name)
            if queue is None:
                continue
            while queue.waiting:
                request_id, record = next(iter(queue.waiting.items()))
                if not queue.has_room_for(record):
                    break
                del queue.waiting[request_id]
                queue.grant(request_id, record, token)
                record.wall_ms = self.wall_ms
                self._changed.add(request_id)
                self.news.sessions[request_id[0]] = None
            if not queue.waiting and not queue.held:
                del self._lines[name]

    # --- as records -------------------------------------------------------------------------------------------------

    def take_changes(self) -> list[Change]:
        """Return the key and new value of each record that has changed since the last call, so that a durable state
        machine can store them. The value is None for a deleted record."""
        changes: list[Change] = []
        for session, serial in sorted(self._changed):
            record = self.get(session, serial)
            changes.append((_key((session, serial)), None if record is None else _encode(record)))
        self._changed.clear()
        return changes

    def drop_changes(self) -> None:
        """Forget which records have changed. Used when no durable state machine stores the changes."""
        self._changed.clear()

    def records(self) -> dict[bytes, bytes]:
        """Encode the whole table as key-value records, sorted by key. Equal tables give equal records."""
        return {
            _key((session, serial)): _encode(self._by_session[session][serial])
            for session in sorted(self._by_session)
            for serial in sorted(self._by_session[session])
        }

    def held_under(self, new_ids: Mapping[int, int]) -> LockTable:
        """A table with the granted requests of the sessions in ``new_ids``, as requests of their new ids."""
        return self.from_records(
            {
                _key((new_id, serial)): _encode(record)
                for session, new_id in new_ids.items()
                for serial, record in self.of_session(session).items()
                if record.token
            }
        )

    @classmethod
    def from_records(cls, records: Mapping[bytes, bytes], limits: Limits | None = None) -> LockTable:
        """Restore from the result of :meth:`records`, or from the accumulated results of :meth:`take_changes`. Raises:
        StorageCorrupt."""
        places = cls(limits)
        try:
            found = [(_request_id(key), _decoder.decode(value)) for key, value in records.items()]
            # Sort by fencing token to restore the order of the grants. Requests with the same token were granted by one
            # log entry, in queue order.
            for request_id, record in sorted(found, key=lambda each: (each[1].token, each[1].since)):
                places._add(request_id, record)
                places._lines[record.name].restore(request_id, record)
            for queue in places._lines.values():
                queue.restore_slots()
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise StorageCorrupt(
                f"damaged record of a lock request: {error}", subject="state machine", verb="restore"
            ) from error
        return places


def _encode(record: LockRecord) -> bytes:
    """Encode a record. ``wall_ms`` is omitted if it is 0, so that the bytes are the same as on nodes of older releases,
    which lack that field."""
    return _encoder.encode(record if record.wall_ms else msgspec.structs.astuple(record)[:-1])


def _key(request_id: LockRequestId) -> bytes:
    return LOCK_RECORD + b"".join(number.to_bytes(8, "big") for number in request_id)


def _request_id(key: bytes) -> LockRequestId:
    rest = key[len(LOCK_RECORD) :]
    if len(rest) != 16:
        raise ValueError(f"record key {key!r}")
    return int.from_bytes(rest[:8], "big"), int.from_bytes(rest[8:], "big")


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(LockRecord)
