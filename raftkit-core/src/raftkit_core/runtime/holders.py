"""Who holds what and who waits: a summary of bounded size, for status displays."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from raftkit_core.network.client import LineStatus, PlacesStatus, PlaceStatus
from raftkit_core.state_machine.places import Place, PlaceId, Places
from raftkit_core.turns import take_turn

PLACES_SHOWN = 3
LABEL_CHARS = 64
STEP_NAMES = 2000
STEP_LINES = 100


async def places_status(node_id: str, places: Places, prefix: str, limit: int) -> PlacesStatus:
    """Summarise the lines with ``prefix``. Many names are read in steps, between which lines may change."""
    await take_turn(len(places) / STEP_NAMES)
    names = places.names(prefix)
    await take_turn(len(places) / STEP_NAMES)  # sorting many names has used up a turn
    held = 0
    waiting: dict[str, int] = {}
    for number, name in enumerate(names, start=1):
        if (line := places.line(name)) is not None:
            held += len(line.held)
            waiting[name] = len(line.waiting)
        if number % STEP_NAMES == 0:
            await take_turn()
    lines: list[LineStatus] = []
    for number, name in enumerate(sorted(waiting, key=waiting.__getitem__, reverse=True)[:limit], start=1):
        if (line := places.line(name)) is not None:
            holders, waiters = _first(line.held.items()), _first(line.waiting.items())
            lines.append(
                LineStatus(name=name, held=len(line.held), waiting=len(line.waiting), holders=holders, waiters=waiters)
            )
        if number % STEP_LINES == 0:
            await take_turn()
    return PlacesStatus(node=node_id, names=len(waiting), held=held, waiting=sum(waiting.values()), lines=lines)


def _first(places: Iterable[tuple[PlaceId, Place]]) -> list[PlaceStatus]:
    return [
        PlaceStatus(session=session, token=place.token, label=_label(place.value))
        for (session, _), place in islice(places, PLACES_SHOWN)
    ]


def _label(value: bytes) -> str:
    text = value.decode(errors="replace")
    return text if len(text) <= LABEL_CHARS else f"{text[: LABEL_CHARS - 1]}…"
