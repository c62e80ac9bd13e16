"""Keeps a starting node from serving beside another cluster of its name.

A node that yields keeps running until it is restarted. If it exited, its supervisor would try again and again, and it
would take over as soon as the other cluster restarts.
"""

import asyncio
import logging
from collections.abc import Mapping
from functools import partial

from raftkit_core.errors import IdentityError, Overloaded
from raftkit_core.runtime.other_clusters import OtherClusters
from raftkit_core.runtime.views import WriteLimitView
from raftkit_core.services.members.founders import Probe
from raftkit_core.types.autopilot import MANAGED_TAG, AnnounceResponse
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import JUMP_MIN
from raftkit_core.types.membership import Node

log = logging.getLogger("raftkit.runtime")


class SecondCluster:
    """A peer that does not answer passes."""

    def __init__(
        self, core: WriteLimitView, others: OtherClusters, probe: Probe, listed: Mapping[NodeId, Node], has_seeds: bool
    ) -> None:
        self._core = core
        self._engine = core.engine
        self._others = others
        self._probe = probe
        self._listed = listed
        self._has_seeds = has_seeds
        others.expects = self._expects

    def _expects(self, name: NodeId) -> bool:
        members = self._engine.effective
        is_named = name not in members.nodes and (name in self._listed or self._has_seeds)
        return is_named and members.voter_ids == (self._engine.config.id,)

    async def check_sole_voter(self, *, pauses: bool) -> None:
        """It refuses commands and locks beside a later cluster, and beside another sole voter if each names the
        other."""
        limit = self._core.write_limit
        asking = partial(Overloaded, "the node asks its peers before it accepts writes")
        if pauses:
            limit.set_pause(asking, with_locks=True)
        for other in await self._ask(self._listed):
            is_mutual = other.expects_you and (self._has_seeds or MANAGED_TAG not in other.node.tags)
            if is_mutual or self._is_later(other):
                return limit.set_pause(self._yield_to(other), with_locks=True)
        if limit.pause is asking:
            limit.set_pause(None)

    async def check_until_led(self, *, repeats: bool) -> None:
        """Any other node begins no election beside a later cluster. It still votes and follows, so a cluster goes on
        for as long as one voter that has served stays up."""
        engine = self._engine
        self._core.hold_elections(True)
        await asyncio.sleep(2 * engine.config.heartbeat_interval)  # a leader that runs has mostly called by then
        while not engine.is_leader and engine.state.last_contact is None:
            if self._others.yielded is None:
                self._core.hold_elections(True)
                if found := list(filter(self._is_later, await self._ask({}))):
                    self._yield_to(found[0])
                elif not repeats:
                    break
                self._core.hold_elections(bool(found))
            await asyncio.sleep(2 * engine.config.election_timeout_max)
        self._others.yielded = None
        self._core.hold_elections(False)

    async def _ask(self, listed: Mapping[NodeId, Node]) -> list[AnnounceResponse]:
        nodes = *self._engine.effective.nodes.items(), *listed.items()
        outcomes = await self._probe([node.peer for name, node in nodes if name != self._engine.config.id])
        answers = [each for each in outcomes.values() if isinstance(each, AnnounceResponse)]
        ours = None, self._others.own_cluster_id
        return [each for each in answers if each.refusal is None and each.cluster_id not in ours]

    def _is_later(self, other: AnnounceResponse) -> bool:
        """Whether a voter was restored, or any member recovered, after this node's last entry."""
        members = self._engine.effective
        if (known := members.nodes.get(other.node_id)) is None or known.peer != other.node.peer:
            return False
        is_heir = members.is_voter(other.node_id) or known.store_id == other.node.store_id
        return is_heir and other.last_log_index > max(JUMP_MIN, self._engine.state.log.last_index)

    def _yield_to(self, other: AnnounceResponse) -> partial[IdentityError]:
        own, name = self._engine.config.id, other.node_id
        kind = "a newer cluster, restored or recovered," if self._is_later(other) else "another cluster"
        text = f"accepts no writes, because {name} at {other.node.peer} ran {kind} named {other.cluster} at its start"
        hint = f'see "Split brain" in the manual; only if the data of {own} is to stay, stop {name} and restart {own}'
        self._others.yielded = f"it {text}; {hint}"
        log.error("node %s %s; %s", own, text, hint)
        return partial(IdentityError, f"{own} {text}", hint=hint, reason="other_cluster")
