"""Records the priorities of members, which are tags in the membership."""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from raftkit_core.errors import BadRequest, NotFound, RaftError
from raftkit_core.requests.host import ServiceHost
from raftkit_core.runtime.views import StateView
from raftkit_core.services.members.changes import MembershipChanges
from raftkit_core.types.autopilot import priority_problem
from raftkit_core.types.membership import PRIORITY_MAX, PRIORITY_TAG, SET_PRIORITY_TAG
from raftkit_core.types.operations import MembershipDone, SetPriority
from raftkit_core.util.timeouts import in_step

log = logging.getLogger("raftkit.runtime")


class Priorities:
    """Handles ``SetPriority``, and sends it for the priority in ``tags``, with which this node was started."""

    def __init__(self, host: ServiceHost, core: StateView, members: MembershipChanges, tags: Mapping[str, str]) -> None:
        self._host = host
        self._engine = core.engine
        self._members = members
        host.handle(SetPriority, self._set, MembershipDone, idempotent=True)
        if (problem := priority_problem(tags)) is not None:  # no error, because a node with data must start
            log.warning("node %s ignores a tag: %s", host.node_id, problem)
        elif PRIORITY_TAG in tags:
            host.run(partial(self._record_own, tags[PRIORITY_TAG]), "priority")

    async def _set(self, operation: SetPriority, timeout: float) -> MembershipDone:
        node_id = operation.node_id
        priority = operation.priority
        if priority is not None and (type(priority) is not int or not 0 <= priority <= PRIORITY_MAX):
            raise BadRequest(f"a priority is a whole number from 0 to {PRIORITY_MAX}, not {priority!r}")
        self._members.check_leader()
        if (known := self._engine.effective.nodes.get(node_id)) is None:
            raise NotFound(f"{node_id} is not a member", hint="look at: raftkit member list")
        name = PRIORITY_TAG if operation.is_own else SET_PRIORITY_TAG
        tags = known.tags | {name: str(priority)}
        if priority is None:
            del tags[name]
        return await self._members.set_node(node_id, replace(known, tags=tags), timeout)

    async def _record_own(self, priority: str) -> None:
        """This waits until the node votes, so that it does not come between the steps that add a voter."""
        me = self._host.node_id
        while True:
            members = self._engine.effective
            if members.is_voter(me) and not members.is_joint and members.nodes[me].tags.get(PRIORITY_TAG) != priority:
                with suppress(RaftError):  # there is no leader
                    await self._host.call(SetPriority(me, int(priority), is_own=True))
            await asyncio.sleep(in_step(self._engine.config.election_timeout_max))
