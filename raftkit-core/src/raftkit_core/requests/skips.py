"""Agrees with the other members on skipping an entry (``raftkit storage skip``), so that no acknowledged write is lost.

This is a two-phase commit. It runs over handshakes, because the log cannot be applied meanwhile. Each store on which
the operator ran the command coordinates its own request.

1. A node that hears of a request and has never applied the entry saves the request. That is its confirmation. While it
   has the request, it applies nothing from the entry on, and accepts no snapshot that covers the entry.
2. The requester makes the skip final once the entry is committed and all members have confirmed, except those that
   were declared lost. It drops the request if a member has applied the entry, or the operator has withdrawn it there.
3. Any other node drops the request only when it can never become final: the requester no longer has it, a member that
   must confirm has applied the entry, or another entry was committed at that index.

Only the requester decides, and a node reports only what is durable. So a request cannot be both dropped and final.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Protocol

import msgspec

from raftkit_core.errors import Fatal, NeedsRejoin, PeerBusy, StorageError, rejoin_hint
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.views import LogView, PeersView
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import Node
from raftkit_core.types.messages import HelloResponse
from raftkit_core.types.skips import Skip, SkipReport

log = logging.getLogger("raftkit.runtime")

SKIP_HELLO_TIMEOUT = 2.0


class _View(LogView, PeersView, Protocol):
    pass


class Skips:
    """One node's part in skipping entries. Changes are made in memory first, and take effect once they are saved."""

    def __init__(self, core: _View, identity: Identity) -> None:
        self._core = core
        self._identity = identity
        self._node_id, self._store_id = identity.current.node_id, identity.current.store_id
        self._skips = list(identity.current.skips or ())
        self._skipped = list(identity.current.skipped or ())
        check = core.worker.replay_check
        self._receipted = -1 if check is None else check.receipted
        """The last entry that earlier processes of this node are known to have applied."""
        keeps_position = core.worker.machine.durable and not core.engine.config.machine_defers_syncs
        has_record = self._receipted >= 0 or keeps_position
        self._unknown_upto = -1 if has_record else core.engine.state.log.last_index
        """The last entry that earlier processes may have applied without leaving a record."""
        self._snapshot_index = -1
        """The last entry of the newest snapshot that was accepted from a peer."""
        self._dropped: set[str] = set()
        """Ids of dropped requests, which peers that still have them must not bring back."""
        self._untold: list[NodeId] = []
        """Members that may not know yet of a skip that became final during this run."""
        self._logged: set[str] = set()
        self._changed = asyncio.Event()
        for skip in self._pending():
            if skip.log_id.index <= self._applied_index:
                self._drop(skip, f"{self._node_id} has applied the entry")

    def _pending(self) -> list[Skip]:
        return [skip for skip in self._skips if skip.state == "pending"]

    @property
    def _applied_index(self) -> int:
        return max(0, self._receipted, self._core.worker.applied_index)

    @property
    def _membership_index(self) -> int:
        return max(0, index_of(self._core.engine.state.membership.effective.log_id))

    def _has_begun(self, log_id: LogId) -> bool:
        """Whether this node has applied the entry, or can no longer be kept from it."""
        return log_id.index <= max(self._applied_index, self._core.worker.begun_index, self._snapshot_index)

    # --- handshakes and snapshots -------------------------------------------------------------------------------------

    def report(self) -> SkipReport:
        saved = self._identity.current
        return SkipReport(saved.skips or (), saved.skipped or (), self._applied_index, self._membership_index)

    def hear(self, peer: NodeId, report: SkipReport) -> None:
        """Take over the skips and requests of a peer in this cluster. The entries are held back at once; :meth:`save`
        makes that durable.

        Raises: NeedsRejoin, and stops the node, if it has applied an entry that the members agreed to skip.
        """
        final = {skip.log_id: skip for skip in report.skips if skip.state == "final"}
        for log_id in report.skipped:
            if log_id in self._skipped:
                continue
            if not self._has_begun(log_id):
                self._make_final(log_id, final.get(log_id))
            elif log_id in final:
                error = NeedsRejoin(
                    f"{self._node_id} has applied entry {log_id.index}, which the other members skipped without it",
                    hint=rejoin_hint(self._node_id),
                )
                self._core.fail(error)
                raise error
            else:  # 0.1.14 has stored skips that nobody had confirmed, so this node may be the one that is right.
                self._warn_once(f"{peer} skips entry {log_id.index}; this node has passed it, and keeps its state")
        for skip in report.skips:
            if skip.state == "pending" and skip not in self._skips and self._may_confirm(skip):
                self._skips.append(skip)
                self._hold()

    def _may_confirm(self, skip: Skip) -> bool:
        states = {each.state for each in self._skips if each.log_id == skip.log_id}
        return not (
            skip.id in self._dropped
            or skip.is_request_of(self._node_id, self._store_id)
            or skip.log_id in self._skipped
            or "withdrawn" in states
            or self._has_begun(skip.log_id)
            or (skip.log_id.index <= self._unknown_upto and "pending" not in states)
        )

    def admit_snapshot(self, last_log_id: LogId | None) -> None:
        """Call this before a peer's snapshot is installed. Raises: as :meth:`check_snapshot`."""
        self.check_snapshot(last_log_id)
        self._snapshot_index = max(self._snapshot_index, index_of(last_log_id))

    def check_snapshot(self, last_log_id: LogId | None) -> None:
        """Raise ``PeerBusy`` if the snapshot covers an entry that is held back."""
        held = self._core.worker.held_index
        if held is not None and held <= index_of(last_log_id):
            raise PeerBusy(f"{self._node_id} waits to learn whether entry {held} is skipped")

    # --- changes ------------------------------------------------------------------------------------------------------

    def _make_final(self, log_id: LogId, agreed: Skip | None) -> None:
        log.warning("node %s: entry %d is skipped", self._node_id, log_id.index)
        self._skips = [skip for skip in self._skips if skip.log_id != log_id]
        if agreed is not None:
            self._skips.append(msgspec.structs.replace(agreed, state="final"))
            self._untold = list(self._core.engine.effective.nodes)
        self._skipped.append(log_id)
        self._hold()

    def _drop(self, skip: Skip, why: str) -> None:
        self._warn_once(f"the request of {skip.requester} to skip entry {skip.log_id.index} has ended: {why}")
        self._skips.remove(skip)
        self._dropped.add(skip.id)
        self._hold()

    def _hold(self) -> None:
        """Hold back the first entry for which no decision is durable yet, and wake :meth:`run`."""
        saved = self._identity.current
        held = [skip.log_id for skip in (*saved.pending_skips, *self._pending())]
        held += [log_id for log_id in self._skipped if log_id not in (saved.skipped or ())]
        self._core.worker.hold_at(min((log_id.index for log_id in held), default=None))
        self._changed.set()

    async def save(self) -> None:
        """Make all changes durable. Raises: StorageError."""
        saved = self._identity.current
        if (tuple(self._skips), tuple(self._skipped)) != (saved.skips or (), saved.skipped or ()):
            await self._core.writer.in_turn(lambda: self._identity.save_skips(self._skips, self._skipped))

    def _warn_once(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            log.warning("node %s: %s", self._node_id, text)

    # --- asking the members -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Exchange handshakes with the members while a request is pending, or one of them has not heard the result."""
        with suppress(Fatal, StorageError):  # the node has stopped
            while True:
                await self.save()
                self._hold()
                self._changed.clear()
                if self._pending() or self._untold:
                    await self._ask_members()
                    await self.save()
                    self._hold()
                    await asyncio.sleep(self._core.config.election_timeout_max_ms / 1000)
                else:
                    await self._changed.wait()

    async def _ask_members(self) -> None:
        # A response says something about a request only if the request was known before the handshake began.
        asked = self._identity.current
        nodes = {node_id: node for skip in asked.pending_skips for node_id, node in skip.members.items()}
        members = self._core.engine.effective.nodes
        self._untold = [each for each in self._untold if each in members and each != self._node_id]
        responses = await self._hellos(nodes | members if nodes else {each: members[each] for each in self._untold})
        self._core.check_running()
        if tuple(self._skipped) == (asked.skipped or ()):
            self._untold = [each for each in self._untold if each not in responses]
        for skip in asked.pending_skips:
            if skip not in self._skips:
                continue
            if why := self._why_void(skip, responses.values()):
                self._drop(skip, why)
            elif missing := self._waits_for(skip, responses):
                self._warn_once(_waiting(skip, missing, responses))
            elif skip.log_id.index <= index_of(self._core.engine.committed):
                self._make_final(skip.log_id, skip)

    async def _hellos(self, nodes: Mapping[NodeId, Node]) -> dict[NodeId, HelloResponse]:
        """Return the responses of the other nodes of this cluster. The transport has passed each to :meth:`hear`."""
        ask = self._core.peers.who_answers
        cluster_id = self._identity.current.cluster_id
        timeout = SKIP_HELLO_TIMEOUT * self._core.engine.config.timeout_factor
        others = (ask(node_id, node, timeout) for node_id, node in nodes.items() if node_id != self._node_id)
        return {each.node_id: each for each in await asyncio.gather(*others) if each and each.cluster_id == cluster_id}

    def _why_void(self, skip: Skip, responses: Iterable[HelloResponse]) -> str | None:
        """Return the reason why this node may drop the request, if there is one."""
        engine = self._core.engine
        index = skip.log_id.index
        if index <= index_of(engine.committed) and engine.state.log.get(index) != skip.log_id:
            return "another entry was committed at that index"
        is_own = skip.is_request_of(self._node_id, self._store_id)
        for response in responses:
            peer, report = response.node_id, response.skips
            if report is None or skip.log_id in report.skipped:
                continue
            if index <= report.applied_index and (is_own or skip.has_member(peer, response.store_id)):
                return f"{peer} has applied the entry"
            if is_own and any(each.log_id == skip.log_id and each.state == "withdrawn" for each in report.skips):
                return f"the skip was withdrawn on {peer}"
            if skip.is_request_of(peer, response.store_id) and skip not in report.skips:
                return f"{peer} has withdrawn it"
        return None

    def _waits_for(self, skip: Skip, responses: Mapping[NodeId, HelloResponse]) -> list[NodeId]:
        """Return the requester if that is another store; otherwise the members that have not confirmed."""
        if not skip.is_request_of(self._node_id, self._store_id):
            return [skip.requester]
        effective = self._core.engine.effective.nodes
        members = {node_id: node for node_id, node in effective.items() if node_id not in skip.lost}

        def has_confirmed(node: Node, response: HelloResponse | None) -> bool:
            return (
                response is not None
                and response.skips is not None
                and skip in response.skips.skips
                and node.store_id in (None, response.store_id)
                # A newer membership may have a member that this node does not know to ask.
                and response.skips.membership_index <= self._membership_index
            )

        return [
            node_id
            for node_id, node in (members | skip.members).items()
            if node_id != self._node_id and not has_confirmed(node, responses.get(node_id))
        ]


def _waiting(skip: Skip, missing: list[NodeId], responses: Mapping[NodeId, HelloResponse]) -> str:
    def described(node_id: NodeId) -> str:
        if node_id not in responses:
            return f"{node_id} (does not answer)"
        if node_id == skip.requester:
            return f"the decision of {node_id}"
        return f"{node_id} (must be upgraded)" if responses[node_id].skips is None else node_id

    return (
        f"nothing is applied from entry {skip.log_id.index} on, because the request of {skip.requester} to skip it"
        f" waits for {', '.join(map(described, missing))}; see raftkit storage skip --help"
    )
