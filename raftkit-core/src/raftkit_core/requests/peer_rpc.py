"""Handles requests from peers: checks the sender's identity, then asks the engine."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

import msgspec

from raftkit_core.errors import (
    IdentityError,
    LevelMismatch,
    NeedsRejoin,
    PeerBusy,
    RaftError,
    StorageCorrupt,
    StorageError,
    StorageFull,
)
from raftkit_core.requests.skips import Skips
from raftkit_core.requests.store_identity import Identity, MemberProcesses
from raftkit_core.runtime.other_clusters import OtherClusters, refusal
from raftkit_core.runtime.raft_core import RaftCore
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.storage.snapshot_format import SnapshotHeader
from raftkit_core.system.levels import ClusterLevels
from raftkit_core.types.autopilot import Announcement, AnnounceResponse
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.ids import PROTOCOL_MAX, PROTOCOL_MIN, NodeId, RequestId
from raftkit_core.types.levels import CodeLevels
from raftkit_core.types.log_id import JUMP_MIN, LogId, index_of
from raftkit_core.types.membership import Node
from raftkit_core.types.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    Busy,
    ForwardRequest,
    ForwardResponse,
    HeartbeatRequest,
    HelloRequest,
    HelloResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    TransferLeaderRequest,
    TransferLeaderResponse,
    VoteRequest,
    VoteResponse,
)
from raftkit_core.types.skips import SkipReport
from raftkit_core.types.snapshot import is_snapshot_id
from raftkit_core.types.soundness import LOST_DATA
from raftkit_core.types.vote import LeaderId, Vote
from raftkit_core.util.cancel_scope import CancelScope
from raftkit_core.util.timeouts import seconds_for_bytes

log = logging.getLogger("raftkit.runtime")

PEER_DEADLINE = 60.0
"""Maximum time for a peer's request; the transport's own timeout is shorter."""

ANY_STORE = ""
"""A store id that matches any storage. A handshake names it for a target whose store id is not in the membership."""

SPACE_KEPT = 64 * 1024 * 1024
"""Disk space that snapshots from peers must leave free for the log; less on a small disk or with a smaller reserve."""

TERM_JUMP_MAX = 2**40
"""The most by which a message's term may exceed this node's term. A message beyond that is refused: no cluster ever
holds that many elections, and a faulty node could use up all terms."""


class _Reception:
    """A snapshot being received. Its sender may have died silently, so a newer leader's snapshot may cancel the
    transfer."""

    def __init__(self, vote: Vote) -> None:
        self.vote = vote
        self.is_reading = True
        """False once all bytes have arrived. From then on :meth:`displace` has no effect."""
        self._cancel_scope = CancelScope()

    def displace(self) -> None:
        """Cancel the reception. The bytes received so far are kept, so that the transfer can resume."""
        if self.is_reading:
            self._cancel_scope.request()

    def end(self) -> bool:
        """End the reception. Returns True if :meth:`displace`, and nothing else, has cancelled it."""
        return self._cancel_scope.withdraw()


class PeerService:
    """Implements :class:`raftkit_core.network.interface.RaftService` over one node."""

    def __init__(self, *, identity: Identity, levels: ClusterLevels, snapshots: RaftSnapshotStorage) -> None:
        self.group = identity.current.group
        self._identity = identity
        self.levels = levels
        self._snapshots = snapshots
        self._core: RaftCore | None = None
        self.timeout_factor = 1.0
        """The factor on the timeout of opening a connection, which ``CallLane`` reads."""
        self.processes: MemberProcesses
        """Set by :meth:`attach`."""
        self.skips: Skips
        """Set by :meth:`attach`."""
        self.other_clusters: OtherClusters
        """Set by :meth:`attach`."""
        self.first_members: Mapping[NodeId, Node] = {}
        """The members of the cluster that this node is bootstrapping. A hello then makes them take its id."""
        self.former_backups: str | None = None
        """Says which backups this node has found while it was empty. No cluster may be bootstrapped beside them."""
        self.refused_snapshot: str | None = None
        """The reason why the last snapshot that a leader offered could not be stored; None if it could."""
        # The services set these handlers before the transport serves this node.
        self.on_announcement: Callable[[Announcement], Awaitable[AnnounceResponse]]
        self.on_read_index: Callable[[ReadIndexRequest], Awaitable[ReadIndexResponse]]
        self.on_forward: Callable[[ForwardRequest], Awaitable[ForwardResponse]]
        self.check_forward: Callable[[ForwardRequest, NodeId], None] | None = None
        """Raises if this node does not take such a request from that member."""
        self._receiving: _Reception | None = None
        self._is_finding_offset = False
        """Whether this node is looking up how many bytes it already has of a snapshot that a leader is about to
        send."""
        self._alarmed: set[NodeId] = set()
        self._refused: set[NodeId] = set()
        """The members whose code does not fit the cluster, and which have been logged for that."""
        self._greeted_by: str | None = None
        """The store id of the last node of this cluster that has connected."""

    def attach(self, core: RaftCore) -> None:
        """Attach the running node, which handles the peers' requests from now on."""
        self._core = core
        self.timeout_factor = core.engine.config.timeout_factor
        self.processes = MemberProcesses(core, core.runner.reconnect)
        self.skips = Skips(core, self._identity)
        self.other_clusters = OtherClusters(lambda: self._identity.current, core.clock.monotonic)
        core.peers.on_failure(self.other_clusters.call_failed)
        self._identity.failed = core.fail

    @property
    def core(self) -> RaftCore:
        if self._core is None:
            raise PeerBusy("this node is starting")
        return self._core

    # --- identity ---------------------------------------------------------------------------------------------------

    def local_hello(self, target: NodeId) -> HelloRequest:
        me = self._identity.current
        node = None if self._core is None else (self._core.engine.effective.nodes or self.first_members).get(target)
        return HelloRequest(
            me.cluster,
            me.cluster_id,
            me.group,
            me.node_id,
            me.store_id,
            target,
            None if node is None else node.store_id or ANY_STORE,
            me.single_term_leader,
            start=self._identity.start,
            levels=self.levels.said(),
            skipped=me.skipped or (),
            skips=None if self._core is None else self.skips.report(),
        )

    def check_hello(self, target: NodeId, response: HelloResponse) -> None:
        if self._core is not None:
            # Raise if this node has stopped, so that it sends nothing over the new connection.
            self._core.check_running()
        if response.node_id != target:
            raise IdentityError(
                f"the node at the address of {target} is {response.node_id}",
                hint="check the addresses: raftkit member list",
            )
        self._check_common(
            target,
            response.cluster,
            response.cluster_id,
            response.group,
            response.single_term_leader,
            response.protocol_min,
            response.protocol_max,
        )
        self._hear_levels(target, response.levels)
        if response.skips is not None and self._shares_skips(response.cluster_id):
            self.skips.hear(target, response.skips)

    async def hello(self, request: HelloRequest) -> HelloResponse:
        """Answer the handshake that opens a peer's connection. A node that belongs to no cluster yet joins the cluster
        of the first peer whose membership lists it with the id of its present storage, or with no storage id.

        If the peer expects another storage id, this node has lost its data. It records that, so that no second cluster
        can be initialized with it.
        """
        me = self._identity.current
        if self._core is not None:
            self._core.check_running()
            if request.store_id == me.store_id and request.start != self._identity.start:
                # Another process uses the same storage id. Check that this process may still write to the storage; if
                # it was taken over, this process must not answer with that id.
                await self._core.writer.in_turn(self._identity.check_claim)
        if request.target_node_id != me.node_id:
            raise IdentityError(
                f"this is {me.node_id}, not {request.target_node_id}", hint="check the addresses: raftkit member list"
            )
        self._check_common(
            request.node_id,
            request.cluster,
            request.cluster_id,
            request.group,
            request.single_term_leader,
            request.protocol_min,
            request.protocol_max,
        )
        if me.cluster_id is None:  # members are left alone: one whose class was renamed may have worked for long
            self.levels.check_same_machine(request.node_id, request.levels)
        self._hear_levels(request.node_id, request.levels)
        if me.cluster_id is None and self._core is not None:
            if request.cluster_id is None:
                self.check_may_begin()
            elif request.target_store_id is not None:
                await self._named_by(request, request.cluster_id, self._core)
        me = self._identity.current
        if self._shares_skips(request.cluster_id):
            self._greeted_by = request.store_id
            self.skips.hear(request.node_id, request.skips or SkipReport(skipped=request.skipped))
            await self.skips.save()
        return HelloResponse(
            me.cluster,
            me.cluster_id,
            me.group,
            me.node_id,
            me.store_id,
            me.single_term_leader,
            start=self._identity.start,
            levels=self.levels.said(),
            skips=None if self._core is None else self.skips.report(),
        )

    def _shares_skips(self, cluster_id: str | None) -> bool:
        return self._core is not None and cluster_id is not None and cluster_id == self._identity.current.cluster_id

    def _hear_levels(self, peer: NodeId, theirs: Mapping[str, CodeLevels]) -> None:
        """Record which feature versions the peer's code supports. Raises: LevelMismatch if its code cannot work with
        this node's; this node also stops if it is the one whose code does not fit the cluster."""
        if peer == self._identity.current.node_id:
            return
        try:
            self.levels.hear(peer, theirs)
        except LevelMismatch as error:
            if self._is_member(peer) and self.levels.is_at_fault(peer):
                self.core.fail(error)
            else:
                self._log_refusal(peer, error)
            raise
        self._refused.discard(peer)

    def _is_member(self, peer: NodeId) -> bool:
        return self._core is not None and peer in self._core.engine.effective.nodes

    def _log_refusal(self, peer: NodeId, error: RaftError) -> None:
        """Log once that a member's code does not fit."""
        if self._is_member(peer) and peer not in self._refused:
            self._refused.add(peer)
            log.warning("%s is refused: %s; %s", peer, error.message, error.hint)

    async def _named_by(self, request: HelloRequest, cluster_id: str, core: RaftCore) -> None:
        """Handle a handshake from a cluster that lists this node, which has no cluster yet, as a member. Join the
        cluster, or, if it expects another storage id, record that this node has lost its data."""
        me = self._identity.current
        try:
            if request.target_store_id in (ANY_STORE, me.store_id):
                await self._identity.adopt_cluster(cluster_id)
                log.info("node %s joined cluster %s", me.node_id, cluster_id)
            elif not me.needs_rejoin:
                await self._identity.needs_rejoin(
                    f"{request.node_id} belongs to cluster {cluster_id}, in which {me.node_id} had another store;"
                    " this store is empty"
                )
        except StorageError as error:
            core.fail(error)
            raise

    def check_may_begin(self) -> None:
        """Raise ``NeedsRejoin`` if this node has lost its data of an existing cluster, and so must not start a new
        one."""
        me = self._identity.current
        if me.needs_rejoin:
            raise NeedsRejoin(
                f"{me.node_id} must not bootstrap a cluster: {me.needs_rejoin}",
                hint=f"ask a node that has the data: raftkit -e URL member rejoin {me.node_id}",
            )
        if self.former_backups is not None and me.cluster_id is None:
            raise NeedsRejoin(f"{me.node_id} must not bootstrap a cluster: {self.former_backups}")

    def admits(self, node_id: NodeId) -> bool:
        """Whether to accept messages from ``node_id``.

        Members are always accepted. So is the leader that this node follows, because it needs to open several
        connections. Other nodes are accepted only while no leader is active: this node may lag and not know the newest
        members, and it could not catch up if one of them leads.
        """
        core = self._core
        if core is None:
            return True  # This node is still starting, and answers nothing but handshakes anyway.
        members, vote = core.engine.effective.nodes, core.engine.vote
        if not members or node_id in members or (vote.committed and node_id == vote.node_id):
            return True
        return not core.engine.hears_leader(core.clock.monotonic())

    async def announce(self, announcement: Announcement) -> AnnounceResponse:
        return await self.on_announcement(announcement)

    def _check_common(
        self,
        peer: NodeId,
        cluster: str,
        cluster_id: str | None,
        group: str,
        single_term_leader: bool,
        protocol_min: int,
        protocol_max: int,
    ) -> None:
        me = self._identity.current
        if cluster != me.cluster or group != me.group:
            hint = "check the addresses: two clusters must not share one"
            if me.cluster_id is None and group == me.group:
                hint = f"if it is to join, start {me.node_id} with the cluster name {cluster}"
            raise IdentityError(
                f"{peer} belongs to {cluster}/{group}, {me.node_id} to {me.cluster}/{me.group}", hint=hint
            )
        if cluster_id is not None and me.cluster_id is not None and cluster_id != me.cluster_id:
            if self._core is not None:
                self.other_clusters.met(peer, cluster_id)
            raise refusal(peer, cluster_id, me.cluster_id)
        if single_term_leader != me.single_term_leader:
            raise IdentityError(
                f"{peer} runs with single_term_leader={str(single_term_leader).lower()}, this node with the opposite",
                hint="the mode is fixed when a cluster is initialized: use the same value on every node",
            )
        if protocol_min > PROTOCOL_MAX or protocol_max < PROTOCOL_MIN:
            older, newer = (peer, me.node_id) if protocol_max < PROTOCOL_MIN else (me.node_id, peer)
            error = IdentityError(
                f"the raftkit of {older} is too old to share a cluster with {newer}: {peer} speaks protocol"
                f" {protocol_min} to {protocol_max}, and {me.node_id} {PROTOCOL_MIN} to {PROTOCOL_MAX}",
                hint=f"stop all nodes, upgrade them, and start them; or give {newer} its earlier release back, and"
                " upgrade node by node without skipping a release",
            )
            self._log_refusal(peer, error)
            raise error

    def _check_sender(
        self, claimed: LeaderId, peer: PeerIdentity, commit: LogId | None = None, last_log_id: LogId | None = None
    ) -> RaftCore:
        """Check that a message's sender may take part in this cluster, and return the running node.

        The sender's store id must be the one that the membership records; another id means that the sender has lost its
        votes and log. But this node may not know yet that the sender has rejoined with new storage. So another id is
        accepted if the sender's ``last_log_id`` is newer than this node's, or if :meth:`_is_ahead` holds.

        A node without a cluster accepts no messages.
        """
        core = self._core
        if core is None or core.fatal is not None:
            core = self.core
            core.check_running()
        if claimed.node_id != peer.node_id:
            raise IdentityError(f"{peer.node_id} speaks for {claimed.node_id}")
        engine = core.engine
        term = claimed.term
        if term > TERM_JUMP_MAX and term - engine.vote.term > TERM_JUMP_MAX:
            if peer.node_id not in self._alarmed:
                self._alarmed.add(peer.node_id)  # only members get here, so the set stays small
                log.error("%s names term %d, here it is %d: refused", peer.node_id, term, engine.vote.term)
            raise IdentityError(f"{peer.node_id} names term {term}, which is too high to come from elections")
        if (me := self._identity.current).cluster_id is None:
            raise PeerBusy(f"{me.node_id} {LOST_DATA}" if me.needs_rejoin else "this node belongs to no cluster yet")
        if engine.refuses_store(peer.node_id, peer.store_id, last_log_id) and not self._is_ahead(claimed, commit):
            raise NeedsRejoin(
                f"{peer.node_id} has store {peer.store_id}, which is not the one the membership names",
                hint=f"let it rejoin: raftkit member rejoin {peer.node_id}",
            )
        return core

    def _is_ahead(self, leader: LeaderId, commit: LogId | None) -> bool:
        """Whether to trust ``leader`` although its store id differs from the one in this node's membership.

        It is trusted if its commit index (``commit``) is higher than this node's. It is also trusted if this node has
        voted for it or follows it in that term, because a new leader may be unable to commit anything without this
        node.
        """
        engine = self.core.engine
        return index_of(commit) > index_of(engine.committed) or leader == engine.vote.leader_id

    # --- messages ---------------------------------------------------------------------------------------------------

    def cork(self) -> None:
        if self._core is not None:
            self._core.cork()

    def uncork(self) -> None:
        if self._core is not None:
            self._core.uncork()

    def append_entries(self, request: AppendEntriesRequest, peer: PeerIdentity) -> Awaitable[AppendEntriesResponse]:
        core = self._check_sender(request.vote.leader_id, peer, request.leader_commit)
        return core.ask_now(PEER_DEADLINE, core.engine.handle_append_entries, request)

    def heartbeat(self, request: HeartbeatRequest, peer: PeerIdentity) -> Awaitable[AppendEntriesResponse]:
        core = self._check_sender(request.vote.leader_id, peer, request.leader_commit)
        self.processes.heard_leader(request.vote, peer)
        return core.ask_now(PEER_DEADLINE, core.engine.handle_heartbeat, request)

    def vote(self, request: VoteRequest, peer: PeerIdentity) -> Awaitable[VoteResponse]:
        return self._vote(request, peer, is_pre_vote=False)

    def pre_vote(self, request: VoteRequest, peer: PeerIdentity) -> Awaitable[VoteResponse]:
        return self._vote(request, peer, is_pre_vote=True)

    def _vote(self, request: VoteRequest, peer: PeerIdentity, *, is_pre_vote: bool) -> Awaitable[VoteResponse]:
        core = self._check_sender(request.vote.leader_id, peer, last_log_id=request.last_log_id)
        if peer.start and request.transfer_of is None:
            return self._vote_if_confirmed(request, peer, is_pre_vote)
        return core.ask(PEER_DEADLINE, _vote_handler(core, is_pre_vote), request, peer.store_id)

    async def _vote_if_confirmed(self, request: VoteRequest, peer: PeerIdentity, is_pre_vote: bool) -> VoteResponse:
        """Handle a vote request only after checking that the candidate is the process that answers at that member's
        address. This refuses a second process that runs on a copy of the member's data."""
        await self.processes.confirm(peer)
        core = self._check_sender(request.vote.leader_id, peer, last_log_id=request.last_log_id)
        response: VoteResponse = await core.ask(PEER_DEADLINE, _vote_handler(core, is_pre_vote), request, peer.store_id)
        return response

    def transfer_leader(self, request: TransferLeaderRequest, peer: PeerIdentity) -> Awaitable[TransferLeaderResponse]:
        core = self._check_sender(request.vote.leader_id, peer)
        if not core.engine.is_leader:  # a late copy lacks the keep-alives that this node has confirmed meanwhile
            core.sessions.inherit(request, core.clock.monotonic())
        core.runner.begun_timer.set(request.vote.term, request.begun_timer)
        return core.ask(PEER_DEADLINE, core.engine.handle_transfer_request, request)

    def read_index(self, request: ReadIndexRequest, peer: PeerIdentity) -> Awaitable[ReadIndexResponse]:
        self._check_sender(LeaderId(0, peer.node_id), peer)
        return self.on_read_index(request)

    def forward(self, request: ForwardRequest, peer: PeerIdentity) -> Awaitable[ForwardResponse]:
        self._check_sender(LeaderId(0, peer.node_id), peer)
        if self.check_forward is not None:
            self.check_forward(request, peer.node_id)
        return self.on_forward(request)

    # --- snapshots --------------------------------------------------------------------------------------------------

    def check_origin(self, header: SnapshotHeader) -> None:
        """Check a snapshot that no handshake vouches for. Raises: IdentityError if it is of another cluster.

        A cluster that a release before 0.1.14 has recovered keeps the snapshot with its former id. That one names the
        survivor's store, which no unrelated cluster has. Later releases write a new one when the log jumps.
        """
        me = self._identity.current
        if me.cluster_id is None or header.cluster_id in (None, me.cluster_id):
            return
        engine = self.core.engine
        ours = {self._greeted_by, *(node.store_id for node in engine.effective.nodes.values())} - {None}
        has_jumped = max(index_of(header.last_log_id), index_of(engine.committed)) >= JUMP_MIN
        if has_jumped or ours.isdisjoint(node.store_id for node in header.membership.membership.nodes.values()):
            raise IdentityError(
                f"the snapshot is of cluster {header.cluster_id}, but {me.node_id} belongs to {me.cluster_id}",
                hint="to make a new cluster from a backup: raftkit snapshot restore",
            )

    async def snapshot_offset(self, request: InstallSnapshotRequest, peer: PeerIdentity) -> int:
        self._check_sender(request.vote.leader_id, peer, request.meta.last_log_id)
        self._check_receiving(request)
        self._is_finding_offset = True
        try:
            sink = await self._snapshots.sink(request.meta.snapshot_id, resume=True)
            offset = sink.offset
            await sink.abort(keep=True)
            free = await self._snapshots.free_bytes()
        except StorageError as error:
            self._refuse_snapshot(peer, error)
            raise
        finally:
            self._is_finding_offset = False
        needed = request.meta.size_bytes - offset
        kept = 0 if free is None else min(SPACE_KEPT, self.core.config.disk_reserve_bytes, free // 4)
        if free is not None and needed > free - kept:
            why = f"no space for a snapshot of {needed} bytes: {free} are free, {kept} of them reserved for the log"
            full = StorageFull(why, subject="snapshot", verb="write")
            self._refuse_snapshot(peer, full)
            raise full
        self.refused_snapshot = None
        return offset

    def _refuse_snapshot(self, peer: PeerIdentity, error: StorageError) -> None:
        """An unfinished snapshot is not part of this node's data, so the node goes on, and the leader tries again."""
        if self.refused_snapshot is None:
            log.warning("a snapshot from %s is refused: %s", peer.node_id, error.message)
        self.refused_snapshot = error.message

    def _check_receiving(self, request: InstallSnapshotRequest) -> None:
        if not is_snapshot_id(request.meta.snapshot_id):
            raise StorageCorrupt(
                f"{request.meta.snapshot_id[:80]!r} is not a snapshot id", subject="snapshot", verb="write"
            )
        if request.meta.size_bytes <= 0:
            raise StorageCorrupt("a snapshot of unknown size is refused", subject="snapshot", verb="write")
        self.skips.check_snapshot(request.meta.last_log_id)
        if self._receiving is not None:
            if request.vote.leader_id > self._receiving.vote.leader_id:
                self._receiving.displace()
            raise PeerBusy("a snapshot is being received already")
        if self._is_finding_offset:
            raise PeerBusy("another snapshot is being announced")

    async def install_snapshot(
        self, request: InstallSnapshotRequest, offset: int, chunks: AsyncIterator[bytes], peer: PeerIdentity
    ) -> InstallSnapshotResponse:
        core = self._check_sender(request.vote.leader_id, peer, request.meta.last_log_id)
        self._check_receiving(request)
        reception = self._receiving = _Reception(request.vote)
        try:
            return await self._install(core, request, offset, chunks, reception)
        except asyncio.CancelledError:
            if reception.end():
                raise PeerBusy("a newer leader sends its snapshot") from None
            raise
        except StorageCorrupt:
            raise  # The received bytes are damaged, not this node's storage, so the node keeps running.
        except StorageError as error:
            self._refuse_snapshot(peer, error)
            raise
        finally:
            reception.end()
            self._receiving = None

    async def _install(
        self,
        core: RaftCore,
        request: InstallSnapshotRequest,
        offset: int,
        chunks: AsyncIterator[bytes],
        reception: _Reception,
    ) -> InstallSnapshotResponse:
        sink = await self._snapshots.sink(request.meta.snapshot_id, resume=offset > 0)
        offered: RequestId | None = None
        may_resume = True
        try:
            if sink.offset != offset:
                raise PeerBusy(f"the snapshot continues at {sink.offset}, not at {offset}")
            size_bytes = request.meta.size_bytes
            async for chunk in chunks:
                if sink.offset + len(chunk) > size_bytes:
                    raise StorageCorrupt(
                        f"received more than the {size_bytes} bytes of the snapshot", subject="snapshot", verb="write"
                    )
                await sink.write(chunk)
            reception.is_reading = False
            self.skips.admit_snapshot(request.meta.last_log_id)
            deadline = core.clock.monotonic() + seconds_for_bytes(PEER_DEADLINE, size_bytes)
            request_id, reply = core.waiting.new_request(deadline)
            core.runner.offer_snapshot(request_id, sink)
            offered = request_id
            core.call(core.engine.handle_install_snapshot, request, request_id)
            response: InstallSnapshotResponse | Busy = await reply
            may_resume = False
        except StorageFull:
            may_resume = False  # the log needs that space
            raise
        finally:
            # Abort the sink unless the state machine worker has taken it for installation. The bytes of an unanswered
            # transfer are kept so that it can resume; those of a snapshot that the engine rejected are discarded.
            if offered is None or core.runner.withdraw_snapshot(offered):
                await sink.abort(keep=may_resume)
        if isinstance(response, Busy):
            raise PeerBusy("another snapshot is being installed")
        if core.worker.has_installed and self._identity.current.initial_digest:
            await core.writer.in_turn(lambda: self._identity.save_initial_digest(msgspec.UNSET))
        return response


def _vote_handler(core: RaftCore, is_pre_vote: bool) -> Callable[..., None]:
    return core.engine.handle_pre_vote if is_pre_vote else core.engine.handle_vote
