"""Keeps the identity of a node's storage (store), and detects two processes that claim to be the same member.

Each process has a random name, ``start``, which it sends in handshakes. The process that answers at a member's address
counts as that member. Any other one runs on a copy of the member's data: it is refused and stops, so that the member
cannot vote twice or lead twice. If no process answers at the address, a candidate is accepted, because a member whose
address has changed must be electable.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import msgspec

from raftkit_core.errors import IdentityError, StorageError, StoreInUse
from raftkit_core.runtime.views import PeersView
from raftkit_core.storage.interface import RaftLogStorage
from raftkit_core.types.identity import STORE_FORMAT, PeerIdentity, StoreIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.levels import StoredLevel
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.skips import Skip
from raftkit_core.types.vote import Vote
from raftkit_core.util.tasks import shielded


class Identity:
    """The identity record in this node's storage: its node, storage and cluster ids, and other facts that must survive
    a restart. All changes go through here, one at a time.

    A change that has begun is finished even if its caller is cancelled, so that the storage never gets two at once.
    """

    def __init__(self, storage: RaftLogStorage, current: StoreIdentity, start: str = "") -> None:
        self._storage = storage
        self.start = start
        """A random name that distinguishes this process from others that use the same data. It is never stored."""
        self._lock = asyncio.Lock()
        self._changes: dict[asyncio.Task[None], None] = {}
        self.current = current
        self.failed: Callable[[BaseException], None] = lambda error: None
        """Called if a save fails: the node must stop even if the caller is gone."""
        self.survives: Callable[[BaseException], bool] = lambda error: False
        """Whether the node goes on after a failed save, because its log is gone. It then promises nothing more."""
        self.repeat: Callable[[Callable[[], Awaitable[None]], StorageError], Awaitable[None]] = _give_up
        """Gets a failed save and its error. Repeats the save if the storage's data returns, or raises."""

    async def adopt_cluster(self, cluster_id: str) -> None:
        """Join ``cluster_id``, durably. Raises: IdentityError if this store belongs to another cluster."""

        def adopted(current: StoreIdentity) -> StoreIdentity:
            if current.cluster_id not in (None, cluster_id):
                raise IdentityError(
                    f"this store belongs to cluster {current.cluster_id}, not to {cluster_id}",
                    hint="give each cluster a data folder of its own",
                )
            return msgspec.structs.replace(current, cluster_id=cluster_id, needs_rejoin=msgspec.UNSET)

        await self._change(adopted)

    async def needs_rejoin(self, reason: str) -> None:
        """Record, durably, that this node has lost its data and must not initialize a cluster."""
        await self._change(lambda current: msgspec.structs.replace(current, needs_rejoin=reason))

    async def save_lease(self, lease_ms: int) -> None:
        """Save the duration of the longest leader lease that this node has acknowledged. After a restart the node
        refuses votes for that long, since such a lease may still be running. Call this before acknowledging a longer
        lease."""
        await self._change(
            lambda current: msgspec.structs.replace(current, largest_lease_ms=max(lease_ms, current.largest_lease_ms))
        )

    async def check_claim(self) -> None:
        """Check that no other process has taken over the storage, by writing the unchanged identity again. Raises:
        StorageError if this process may no longer write."""
        await self._change(lambda current: current, again=True)

    async def save_levels(self, levels: dict[str, StoredLevel]) -> None:
        """Save the feature versions that code must support to read this node's data. If one is above 1, the storage's
        format number is raised too, so that older releases refuse to open it."""
        has_risen = any(stored.level > 1 for stored in levels.values())
        await self._change(
            lambda current: msgspec.structs.replace(
                current, levels=levels, format=max(current.format, STORE_FORMAT if has_risen else 1)
            )
        )

    async def save_settling(self, level: int, since: int) -> None:
        await self._change(lambda current: msgspec.structs.replace(current, settling=(level, since)))

    async def save_initial_digest(self, digest: str | msgspec.UnsetType) -> None:
        await self._change(lambda current: msgspec.structs.replace(current, initial_digest=digest))

    async def save_snapshot_place(self, place: str | msgspec.UnsetType) -> None:
        await self._change(lambda current: msgspec.structs.replace(current, has_snapshot_in=place))

    async def save_python(self, version: str) -> None:
        await self._change(lambda current: msgspec.structs.replace(current, python=version))

    async def save_format(self) -> None:
        """Raise the storage's format number, so that older releases refuse to open it."""
        await self._change(lambda current: msgspec.structs.replace(current, format=max(current.format, STORE_FORMAT)))

    async def save_addresses(self, addresses: StoredMembership) -> None:
        """Save the members' addresses; they are in force until the log has a newer membership."""
        await self._change(lambda current: msgspec.structs.replace(current, addresses=addresses))

    async def save_skips(self, skips: Sequence[Skip], skipped: Sequence[LogId] = ()) -> None:
        """Replace the requests to skip an entry with ``skips``, and add ``skipped`` to the entries that are skipped."""
        await self._change(lambda current: current.with_skips(skips).skipping(skipped))

    async def index_has_jumped(self) -> None:
        await self._change(lambda current: msgspec.structs.replace(current, needs_index_jump=msgspec.UNSET))

    async def retire(self, reason: str) -> None:
        """Mark the storage as unusable because it has lost acknowledged writes, so that no node opens it again."""
        await self._change(lambda current: msgspec.structs.replace(current, retired=reason))

    async def _change(self, change: Callable[[StoreIdentity], StoreIdentity], *, again: bool = False) -> None:
        task = asyncio.Task(self._save(change, again))
        self._changes[task] = None
        task.add_done_callback(self._changed)
        await shielded(task)

    async def _save(self, change: Callable[[StoreIdentity], StoreIdentity], again: bool) -> None:
        async with self._lock:
            changed = change(self.current)
            if again or changed != self.current:
                try:
                    await self._write(partial(self._storage.save_identity, changed))
                except StorageError as error:
                    if not self.survives(error):
                        raise
                self.current = changed

    async def _write(self, save: Callable[[], Awaitable[None]]) -> None:
        try:
            await save()
        except StorageError as error:
            await self.repeat(save, error)

    def _changed(self, task: asyncio.Task[None]) -> None:
        self._changes.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, StorageError):
            self.failed(error)

    async def close(self) -> None:
        """Wait until all changes of the identity are saved. If this call is cancelled, the unfinished changes are
        cancelled too."""
        try:
            if self._changes:
                await asyncio.wait(list(self._changes))
        finally:
            for task in list(self._changes):
                task.cancel()


async def _give_up(save: object, error: StorageError) -> None:
    raise error


class _Leader:
    """The process from which this node has been receiving leader heartbeats without interruption."""

    __slots__ = ("last_heard", "peer", "rivals")

    def __init__(self, peer: PeerIdentity) -> None:
        self.peer = peer
        self.last_heard = 0.0
        self.rivals: dict[str, float] = {}
        """Other processes that ask for votes under this leader's node id. Maps each one's random name to the time of
        its first request."""


class MemberProcesses:
    """Detects a second process that runs on a copy of a member's data, and refuses it as a candidate. Times are in
    seconds."""

    def __init__(self, core: PeersView, reconnect: Callable[[NodeId], None]) -> None:
        self._core = core
        self._reconnect = reconnect
        self._hello_timeout = core.config.election_timeout_min_ms / 2000
        """Timeout of the handshake that checks which process answers at an address: half the time that a candidate
        waits for a vote."""
        self._heartbeat_gap_max = core.config.leader_lease_ms / 1000
        self._rivalry_min = core.config.election_timeout_min_ms / 1000
        """Seconds after which a second process that asks for votes under the leader's node id is refused, if the
        leader's heartbeats still arrive. The delay rules out late heartbeats of a leader that has died."""
        self._asked: dict[NodeId, PeerIdentity] = {}
        """For each member, the connection on which it was last accepted as a candidate. Further vote requests on that
        connection are not checked again. A campaign opens new connections, so each campaign is checked once."""
        self._at_address: dict[NodeId, str] = {}
        """The random name of the process that last answered at each member's address."""
        self._leader: _Leader | None = None

    async def check_own_address(self) -> None:
        """Raise ``StoreInUse`` if a process with this node's storage id already answers at this node's address. Call
        this before the node starts listening, or it would find itself."""
        me = self._core.engine.config
        node = self._core.engine.effective.nodes.get(me.id)
        response = None if node is None else await self._core.peers.who_answers(me.id, node, self._hello_timeout)
        if node is not None and response is not None and response.store_id == me.store_id:
            raise in_use(me.id, f"another process answers at {node.peer}")

    def heard_leader(self, vote: Vote, peer: PeerIdentity) -> None:
        """Record which process sent a leader's heartbeat and when, so that a second process of that member can be
        detected."""
        if vote != self._core.engine.vote:
            return  # ignore heartbeats of a former leader, and the first heartbeat of a new leader
        now = self._core.clock.monotonic()
        leader = self._leader
        if leader is None or leader.peer.start != peer.start or now - leader.last_heard > self._heartbeat_gap_max:
            leader = self._leader = _Leader(peer)
        leader.last_heard = now

    async def confirm(self, peer: PeerIdentity) -> None:
        """Check that the candidate ``peer`` is the process that answers at that member's address. Raises: StoreInUse if
        another process with the same storage id answers there."""
        self._check_leader(peer)
        node = self._core.engine.effective.nodes.get(peer.node_id)
        if node is None or self._asked.get(peer.node_id) is peer:
            return
        response = await self._core.peers.who_answers(peer.node_id, node, self._hello_timeout)
        if response is not None and response.store_id == peer.store_id and response.start:
            if response.start != peer.start:
                raise in_use(peer.node_id, f"another process answers at {node.peer}")
            if self._at_address.get(peer.node_id) != peer.start:
                self._at_address[peer.node_id] = peer.start
                self._reconnect(peer.node_id)
        self._asked[peer.node_id] = peer

    def _check_leader(self, peer: PeerIdentity) -> None:
        """Raise ``StoreInUse`` if another process still leads under the node id of the candidate ``peer``."""
        leader = self._leader
        now = self._core.clock.monotonic()
        if (
            leader is None
            or leader.peer.node_id != peer.node_id
            or leader.peer.start in ("", peer.start)
            or now - leader.last_heard > self._heartbeat_gap_max
        ):
            return
        since = leader.rivals.setdefault(peer.start, now)
        if leader.last_heard - since >= self._rivalry_min:
            raise in_use(peer.node_id, "another process leads the cluster")


def in_use(node_id: NodeId, why: str) -> StoreInUse:
    return StoreInUse(f"the store of {node_id} is in use: {why}")
