"""Wakes the log of ``raftkit node run`` when there is something to print, so that it need not watch the metrics."""

import asyncio

from raftkit_core.instrument import Instrument


class Changes(Instrument):
    def __init__(self) -> None:
        self.event = asyncio.Event()

    def _wake(self, *details: object) -> None:
        self.event.set()

    on_server_state = on_leader_change = on_membership = on_snapshot = on_fatal = _wake  # type: ignore[assignment]
