"""Shows who holds locks, semaphores, elections and registrations, and who waits."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftkit_cli.output import Output, printable, shortened

if TYPE_CHECKING:
    from raftkit_cli.survey import Survey
    from raftkit_core.network.client import ClusterClient, PlacesStatus, PlaceStatus

HEADERS = ("NAME", "HELD BY", "WAITING")
WIDTHS = (30, 24, 22)
"""With the gaps 80 columns."""


async def ask_places(client: ClusterClient, survey: Survey, seconds: float) -> PlacesStatus | None:
    """Ask the member that has applied the most. None if it does not answer, or its release has no locks."""
    from raftkit_core.errors import RaftError

    addresses = {member.id: member.node.client_address for member in survey.members}
    newest = max(survey.reachable, key=lambda status: (not status.fatal, status.applied or 0, status is survey.asked))
    try:
        async with asyncio.timeout(seconds):
            # The address of the node that was asked first may not be reachable from here.
            return await client.list_places(address=None if newest is survey.asked else addresses.get(newest.id))
    except (RaftError, TimeoutError):
        return None


def show_places(out: Output, places: PlacesStatus, *, is_short: bool = True) -> None:
    """Print a summary and a table; ``is_short``: within 80 columns."""
    some = f"; {len(places.lines)} of {places.names} names shown" if len(places.lines) < places.names else ""
    out.line(f"locks and registrations: {places.held} held, {places.waiting} waiting{some}")
    name, holder, waiter = WIDTHS if is_short else (None, None, None)
    rows = [
        (_cell(line.name, "", name), _who(line.holders, line.held, holder), _who(line.waiters, line.waiting, waiter))
        for line in places.lines
    ]
    if rows:
        out.table(HEADERS, rows)


def _who(first: list[PlaceStatus], count: int, width: int | None) -> str:
    """The first by its value, or else its session, and the number of others: ``session 17 +2``."""
    if not first:
        return "-"
    return _cell(first[0].label or f"session {first[0].session}", f" +{count - 1}" if count > 1 else "", width)


def _cell(text: str, end: str, width: int | None) -> str:
    return (printable(text) if width is None else shortened(printable(text), width - len(end))) + end
