"""Controls of a running node: triggering actions by hand, changing settings, and exporting and importing
snapshots."""

import asyncio
from collections.abc import AsyncIterator

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import (
    BadRequest,
    OutcomeUnknown,
    StorageError,
    WaitTimeout,
)
from raftkit_core.requests.peer_rpc import PeerService
from raftkit_core.runtime.views import LoopView, StateView
from raftkit_core.storage.guard import is_unreadable
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.storage.snapshot_format import SnapshotDecoder
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.messages import InstallSnapshotRequest, InstallSnapshotResponse
from raftkit_core.types.snapshot import SnapshotSource
from raftkit_core.types.text import plain
from raftkit_core.types.vote import Vote
from raftkit_core.util.timeouts import seconds_for_bytes, within

TRANSFER_TIMEOUT = 5.0


class Trigger:
    """Makes the node start an action now instead of on schedule: an election, heartbeat, snapshot, log purge or
    leadership transfer."""

    def __init__(self, core: LoopView) -> None:
        self._core = core

    def elect(self) -> None:
        """Start an election. Has no effect on a leader, on a learner, or while a leader's lease that this node has
        acknowledged may still be running."""
        self._core.call(self._core.event(Engine.handle_elect))

    def heartbeat(self) -> None:
        self._core.call(self._core.event(Engine.handle_trigger_heartbeat))

    def snapshot(self) -> None:
        self._core.call(self._core.event(lambda engine, now: engine.handle_trigger_snapshot()))
        self._core.worker.builder.end_pause()

    def purge_log(self, upto: int) -> None:
        """Delete log entries up to index ``upto``. Only entries that the snapshot covers, or that a durable state
        machine has applied, are deleted."""
        try:
            index = int(min(upto, 2**63))
        except TypeError, ValueError, ArithmeticError:
            raise BadRequest(f"upto must be a log index, not {upto!r}") from None
        self._core.call(self._core.event(Engine.handle_trigger_purge), index)

    def transfer_leader(self, to: NodeId | None = None) -> None:
        self._core.ask(TRANSFER_TIMEOUT, self._core.event(Engine.handle_transfer_leader), plain(to))


class RuntimeConfig:
    """Settings that may change while the node runs."""

    def __init__(self, core: LoopView) -> None:
        self._core = core

    def tick(self, on: bool) -> None:
        """Switch the node's timer on or off. While it is off, the node starts no elections and sends no heartbeats."""
        self._core.check_running()
        self._core.enable_ticks(on)

    def heartbeat(self, on: bool) -> None:
        self._core.check_running()
        self._core.enable_heartbeats(on)

    def elect(self, on: bool) -> None:
        """Switch automatic elections on or off. ``initialize`` and ``trigger().elect()`` start an election either
        way."""
        self._core.check_running()
        self._core.enable_elections(on)


OPEN_TIMEOUT = 5.0
REBUILD_TIMEOUT = 60.0
REBUILD_POLL_SECONDS = 0.02


class FullSnapshots:
    """Implements ``Raft.get_snapshot`` and ``Raft.install_full_snapshot``; their docstrings describe the behaviour."""

    def __init__(self, core: StateView, snapshots: RaftSnapshotStorage, service: PeerService) -> None:
        self._core = core
        self._snapshots = snapshots
        self._service = service

    async def published(self) -> SnapshotSource | None:
        self._core.check_running()
        held = self._core.engine.state.snapshot
        # Opening a snapshot reads all of it, so the timeout grows with its size.
        size_bytes = 0 if held is None else held.size_bytes
        seconds = seconds_for_bytes(OPEN_TIMEOUT, size_bytes)
        try:
            try:
                return await within(self._snapshots.source(), seconds, "opening the snapshot")
            except StorageError as error:
                if not is_unreadable(error):
                    raise
                await within(self._replace(error), seconds_for_bytes(REBUILD_TIMEOUT, size_bytes), "a new snapshot")
                return await within(self._snapshots.source(), seconds, "opening the snapshot")
        except TimeoutError as error:
            raise WaitTimeout(str(error), hint="look at the disk of the snapshots") from None

    async def _replace(self, error: StorageError) -> None:
        """Wait until the damaged snapshot is replaced, or an attempt to build one has failed."""
        core = self._core
        state = core.engine.state
        builder = core.worker.builder
        damaged = state.snapshot
        failures = builder.failures
        core.file_faults.snapshot_is_unreadable(error)
        while (state.snapshot is None or state.snapshot is damaged) and builder.failures == failures:
            await asyncio.sleep(REBUILD_POLL_SECONDS)
            core.check_running()

    async def install(self, vote: Vote, snapshot: SnapshotSource, timeout: float) -> InstallSnapshotResponse:
        self._core.check_running()
        request = InstallSnapshotRequest(vote, snapshot.meta)
        node = self._core.engine.effective.nodes.get(vote.node_id)
        peer = PeerIdentity(vote.node_id, "" if node is None or node.store_id is None else node.store_id)
        installing = self._service.install_snapshot(request, 0, self._checked(snapshot), peer)
        try:
            return await within(installing, timeout, "installing the snapshot")
        except TimeoutError as error:
            raise OutcomeUnknown(str(error), hint="look at: raftkit status") from None

    async def _checked(self, snapshot: SnapshotSource) -> AsyncIterator[bytes]:
        """Yield the chunks. Raises: IdentityError as soon as the header shows another cluster; StorageCorrupt."""
        decoder = SnapshotDecoder()
        async for chunk in snapshot.open(0):
            if decoder.header is None:
                decoder.feed(chunk)
                if decoder.header is not None:
                    self._service.check_origin(decoder.header)
            yield chunk


__all__ = ["RuntimeConfig", "Trigger"]
