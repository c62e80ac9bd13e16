"""The fault *miss_rejoin*: a voter is down while other voters lose their data and rejoin. Later they need its vote."""

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

from raftkit_core.errors import RaftError, WaitTimeout
from raftkit_core.testing.simulation.sim_disk import copy_of
from raftkit_core.testing.simulation.sim_operator import SimOperator
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import index_of

VOTERS = 5
"""The cluster size for this fault. With fewer voters, no node can rejoin with an empty disk while another is down."""
ELECTS_WITHIN = 20
"""Limit for V17: the majority must commit within this multiple of (lease + largest election timeout)."""


class MissedRejoin:
    """Plays the fault *miss_rejoin* on five voters.

    One voter, called *late*, is down while two others, called *renewed*, lose their disks and rejoin one after the
    other. Then the remaining two voters fail and the late voter returns, so the late and the renewed voters must elect
    a leader. Before that election, a process may run on the old disk of a renewed voter, or on a copy of its new disk.
    """

    def __init__(self, operator: SimOperator) -> None:
        self._operator = operator
        self._sim = operator.sim
        self._task: asyncio.Task[None] | None = None

    def begin(self, random: Random) -> None:
        if self._task is None and len(self._sim.ids) == len(self._sim.voters) == VOTERS:
            self._task = self._operator.spawn(self._play(random), "missed rejoin")

    async def finish(self) -> None:
        """Wait until the *miss_rejoin* fault has been played to its end."""
        if self._task is not None and not self._task.done():
            await asyncio.wait([self._task])

    async def _play(self, random: Random) -> None:
        sim, operator = self._sim, self._operator
        late, *others = random.sample(sim.ids, VOTERS)
        renewed, failing = others[:2], others[2:]
        sim.crash(late)
        old_stores = {}
        for node in renewed:
            await asyncio.sleep(random.uniform(0.0, 0.5))
            sim.crash(node)
            old_stores[node] = sim.disk(node).image()
            sim.wipe(node)
            await operator.replace_store(node)
            if operator.lost:
                return
        # Vary the pause, so that sometimes the nodes do not know yet that the rejoin's last entry is committed.
        await asyncio.sleep(random.choice((0.0, 0.05, 0.5)))
        for node in failing:
            sim.crash(node, reset=random.random() < 0.5)
        if random.random() < 0.5:
            for node in renewed:
                sim.crash(node)
                # Drop the saved commit index: a storage need not save it, so the election must work without it.
                sim.disk(node).committed = None
                await operator.start(node)
        await operator.start(late)
        intruders = random.choice(("none", "old", "old", "copy"))
        sim.trace.seen(f"missed_rejoin.{intruders}")
        if intruders == "old":
            await self._run_old_stores(old_stores, random)
        elif intruders == "copy" and not await self._run_copy(random.choice(renewed), failing):
            return
        await self._require_commit(late, [late, *renewed])
        for node in failing:
            await operator.start(node)

    async def _run_old_stores(self, images: dict[NodeId, dict[str, Any]], random: Random) -> None:
        """Run processes on the disks that the rejoined nodes had before, beside those nodes or in their place.

        A membership records the id of each member's storage. The voter that was down missed the rejoins, so its
        membership still has the ids of the old disks.
        """
        sim = self._sim
        nodes = random.sample(sorted(images), random.randint(1, len(images)))
        for node in nodes:
            takes_address = random.random() < 0.5
            if takes_address:
                sim.crash(node)
            await sim.copy(node, images[node], takes_address=takes_address)
        await asyncio.sleep(random.uniform(1.5, 4.0))
        for node in nodes:
            await sim.copies.keep(node)

    async def _run_copy(self, node: NodeId, failing: list[NodeId]) -> bool:
        """Run a second process on a copy of the new disk of ``node``, until one of the two processes stops.

        Returns False if the cluster then rejected the node's data for good, because acknowledged entries were missing.
        In that case the ``failing`` nodes are started, and ``node`` rejoins with an empty disk.
        """
        sim, operator = self._sim, self._operator
        operator.copied = node
        operator.calm_disks()
        try:
            with suppress(RaftError):
                await sim.copy(node)
            is_kept = copy_of(node) not in sim.processes or await sim.copies.settle(node)
        finally:
            operator.copied = None
            operator.calm_disks()
        if not is_kept:
            for each in failing:
                await operator.start(each)
            await operator.replace_store(node)
        return is_kept

    async def _require_commit(self, late: NodeId, left: list[NodeId]) -> None:
        """V17: the nodes ``left`` must elect a leader and commit in time, although ``late`` missed the rejoins."""
        sim = self._sim
        limit = ELECTS_WITHIN * (sim.config.leader_lease_ms + sim.config.election_timeout_max_ms) / 1000

        def has_committed() -> bool:
            leader = sim.leader_now()
            if leader is None:
                return False
            engine = sim.inside(leader).engine
            return index_of(engine.committed) >= index_of(engine.noop_log_id)

        try:
            await sim.eventually(has_committed, f"a commit by {', '.join(left)}", limit)
        except WaitTimeout as error:
            sim.oracle.breach("V17", late, str(error))
        else:
            sim.trace.seen("missed_rejoin.elected")
