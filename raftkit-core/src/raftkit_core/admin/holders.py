"""Summaries of lock holders, waiters and sessions for status displays, bounded in size."""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from itertools import islice

from raftkit_core.admin.status import LineStatus, PlacesStatus, PlaceStatus, SessionsStatus, SessionStatus
from raftkit_core.errors import BadRequest
from raftkit_core.locks.state import LockRecord, LockRequestId
from raftkit_core.sessions.state import Sessions
from raftkit_core.system.machine import SystemMachine
from raftkit_core.types.locks import MAX_CAPACITY
from raftkit_core.util.checkpoint import checkpoint

REQUESTS_SHOWN = 3
LABEL_CHARS = 64
STEP_NAMES = 2000
STEP_LINES = 100


async def locks_status(
    node_id: str, system: SystemMachine, prefix: str, limit: int, wall: float, only: Callable[[str], bool] | None = None
) -> PlacesStatus:
    """Summarise the locks whose names start with ``prefix`` and satisfy ``only``. Other tasks run in between, so the
    locks may change while the summary is built. Raises: BadRequest."""
    if limit < 1:
        raise BadRequest(f"limit is {limit}", hint="ask for at least 1 name")
    places, sessions = system.places, system.sessions
    await checkpoint(len(places) / STEP_NAMES)
    names = places.names(prefix)
    await checkpoint(len(places) / STEP_NAMES)  # sorting many names takes long, so let other tasks run again
    held = 0
    waiting: dict[str, int] = {}
    for number, name in enumerate(names, start=1):
        if (queue := places.line(name)) is not None and (only is None or only(name)):
            held += len(queue.held)
            waiting[name] = len(queue.waiting)
        if number % STEP_NAMES == 0:
            await checkpoint()
    lines: list[LineStatus] = []
    for number, name in enumerate(sorted(waiting, key=waiting.__getitem__, reverse=True)[:limit], start=1):
        if (queue := places.line(name)) is not None:
            holders, waiters = _first(queue.held.items(), sessions, wall), _first(queue.waiting.items(), sessions, wall)
            lines.append(
                LineStatus(
                    name=name, held=len(queue.held), waiting=len(queue.waiting), holders=holders, waiters=waiters
                )
            )
        if number % STEP_LINES == 0:
            await checkpoint()
    return PlacesStatus(node=node_id, names=len(waiting), held=held, waiting=sum(waiting.values()), lines=lines)


async def sessions_status(
    node_id: str, system: SystemMachine, after: int, limit: int, wall: float, token: str | None = None
) -> SessionsStatus:
    """Summarise the sessions with an id above ``after``; with ``token``, only those of that access token. Other
    tasks may run between two sessions. Raises: BadRequest."""
    if limit < 1:
        raise BadRequest(f"limit is {limit}", hint="ask for at least 1 session")
    found: list[SessionStatus] = []
    own = [
        each
        for each in system.sessions.newer_than(0)
        if token is None or system.sessions.details(each).owner.token == token
    ]
    for session in own[bisect_right(own, after) :]:
        await checkpoint(1 / STEP_LINES)
        if session not in system.sessions:
            continue
        details, places = system.sessions.details(session), system.places.of_session(session).values()
        holds = [record.name for record in places if record.token]
        waits_for = [record.name for record in places if not record.token]
        found.append(
            SessionStatus(
                id=session,
                host=details.owner.host or None,
                pid=details.owner.pid or None,
                age_ms=_age_ms(details.wall_ms, wall),
                ttl_ms=system.sessions.ttl_ms(session),
                evicted=details.is_evicted,
                held=len(holds),
                waiting=len(waits_for),
                holds=holds[:REQUESTS_SHOWN],
                waits_for=waits_for[:REQUESTS_SHOWN],
            )
        )
        if len(found) == limit:
            break
    return SessionsStatus(node=node_id, total=len(own), sessions=found)


def _first(places: Iterable[tuple[LockRequestId, LockRecord]], sessions: Sessions, wall: float) -> list[PlaceStatus]:
    return [
        PlaceStatus(
            session=session,
            token=record.token,
            label=_label(record.value),
            host=details.owner.host or None,
            pid=details.owner.pid or None,
            age_ms=_age_ms(record.wall_ms, wall),
            evicted=details.is_evicted,
            shared=record.capacity == MAX_CAPACITY,
        )
        for (session, _), record in islice(places, REQUESTS_SHOWN)
        for details in (sessions.details(session),)
    ]


def _age_ms(since_ms: int, wall: float) -> int | None:
    return max(int(wall * 1000) - since_ms, 0) if since_ms else None


def _label(value: bytes) -> str:
    text = value.decode(errors="replace")
    return text if len(text) <= LABEL_CHARS else f"{text[: LABEL_CHARS - 1]}…"
