"""The leader's confirmation that the cluster can do without a node's data.

The leader commits an entry, and then asks each member that has stored it whether it will keep its data. A node stops
saying so *before* it asks for its own confirmation. So of two nodes that ask at the same time, at least one is not
counted for the other, whichever leaders they ask.
"""

from __future__ import annotations

import asyncio

import msgspec

from raftkit_core.errors import BadRequest, RaftError
from raftkit_core.runtime.views import LoopView
from raftkit_core.services.damage.file_watch import FileWatch
from raftkit_core.services.host import ServiceHost
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of


class KeepsEntry(msgspec.Struct, frozen=True, tag="keeps_entry"):
    """Asks a member whether it has this committed entry, and no intention of giving it up."""

    log_id: LogId


class QuorumCheck:
    def __init__(self, host: ServiceHost, core: LoopView, files: FileWatch) -> None:
        self._host = host
        self._engine = core.engine
        self._files = files
        host.handle(KeepsEntry, self._answer, bool, idempotent=True)

    async def keepers(self, members: list[NodeId], log_id: LogId, timeout: float) -> list[NodeId]:
        """Return those of ``members`` that will keep the entry ``log_id``."""
        answers = await asyncio.gather(*(asyncio.Task(self._ask(member, log_id, timeout)) for member in members))
        return [member for member, keeps in zip(members, answers, strict=True) if keeps]

    async def _ask(self, member: NodeId, log_id: LogId, timeout: float) -> bool:
        try:
            return bool(await self._host.ask(member, KeepsEntry(log_id), timeout))
        except RaftError as error:
            return isinstance(error, BadRequest)  # up to 0.1.18, a member can be judged only by its health

    async def _answer(self, question: KeepsEntry, timeout: float) -> bool:
        """An emptied store may answer in place of the one that has acknowledged the entry."""
        engine = self._engine
        index = question.log_id.index
        has_entry = index_of(engine.state.committed) >= index or engine.log_id_at(index) == question.log_id
        return has_entry and not engine.needs_rejoin and await self._files.keeps_data(timeout)
