"""Keeps a node that was restored or recovered by an act (``node/acts.py``) from serving, until the listed nodes have
joined it.

All must be in contact at once, because one that has joined may have left again. A node has one cluster at a time, so no
other cluster, former or restored, can then have any of them. Until then this node gives no vote away, because another
leader would accept writes. The file ``rejoining`` records the wait.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

from raftkit_core.errors import Overloaded, QuorumNotEnough
from raftkit_core.requests.host import ServiceHost
from raftkit_core.runtime.views import WriteLimitView
from raftkit_core.types.autopilot import AutopilotPolicy
from raftkit_core.types.ids import NodeId

log = logging.getLogger("raftkit.runtime")

POLL_SECONDS = 0.1
VOTERS_MIN = 3
"""A sole voter follows its own clock, and that of a new machine may be wrong."""
VOTES_SECONDS = 20.0
"""Tags may forbid the votes, so that wait ends this long after they were due."""


class AfterRestore:
    def __init__(self, host: ServiceHost, core: WriteLimitView) -> None:
        self._host = host
        self._core = core
        self._listed: Collection[NodeId] = ()
        self.reason: str | None = None
        """What the node waits for; None if it serves."""
        self.lacks_members = False

    def begin(self, listed: Collection[NodeId], policy: Callable[[], AutopilotPolicy | None]) -> None:
        """The node has the store that an act has made. It waits unless it has given votes away already."""
        self._listed = listed
        if self._core.engine.effective.voter_ids == (self._host.node_id,) and self._look():
            log.warning("node %s: %s", self._host.node_id, self.reason)
            self._host.run(partial(self._wait, policy), "after-restore")

    async def _wait(self, policy: Callable[[], AutopilotPolicy | None]) -> None:
        while self._look() and self.lacks_members:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        stable_after_ms = (policy() or AutopilotPolicy()).stable_after_ms
        with suppress(TimeoutError):
            async with asyncio.timeout(stable_after_ms / 1000 + VOTES_SECONDS):
                while self._lacks_voters():  # noqa: ASYNC110
                    await asyncio.sleep(POLL_SECONDS)
        self._pause(None)
        log.warning("node %s has begun a new cluster, and serves", self._host.node_id)

    def _lacks_voters(self) -> bool:
        return len(self._core.engine.effective.voter_ids) < VOTERS_MIN <= len(self._listed)

    def _look(self) -> bool:
        """Pause the node if it must wait, and return whether it must."""
        own = self._host.node_id
        nodes = self._core.engine.effective.nodes
        joined = {name for name in self._core.in_contact() if nodes[name].store_id is not None}
        absent = ", ".join(sorted(set(self._listed) - joined))
        self.lacks_members = bool(absent)
        if absent:
            self._pause(
                f"it begins a new cluster, and serves once these have joined: {absent}; start them, and let those with"
                f" other data rejoin first; if their data is to stay, let {own} rejoin instead; only if they never run"
                f" again, restart {own} with a list that lacks them"
            )
        elif self._lacks_voters():
            self._pause("it begins a new cluster, and serves once the others have their votes")
        return self.lacks_members or self._lacks_voters()

    def _pause(self, reason: str | None) -> None:
        self.reason = reason
        limit = self._core.write_limit
        message = f"{self._host.node_id} waits: {reason}"
        limit.read_pause = None if reason is None else partial(QuorumNotEnough, message)
        limit.set_pause(None if reason is None else partial(Overloaded, message, reason="restore"), with_locks=True)
