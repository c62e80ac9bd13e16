"""Mutants in snapshots and log purging."""

from typing import Any

from raftkit_core.engine.handlers.following import FollowingHandler
from raftkit_core.engine.handlers.log import LogHandler
from raftkit_core.engine.handlers.snapshot import SnapshotHandler
from raftkit_core.engine.membership_state import MembershipState
from raftkit_core.engine.raft_state import RaftState
from raftkit_core.runtime.snapshots import SnapshotBuilder
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta
from selftest.engines.node import HarnessNode
from selftest.engines.storage import HarnessMachines
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant


@mutant("purge-beyond-snapshot", "safety", "engine")
@around(SnapshotHandler, "plan_purge")
def _(original: Original[None], self: SnapshotHandler) -> None:
    """The log is purged up to the commit index, even if no snapshot covers that."""
    original(self)
    self._raise_purge(self._parts.state.committed)


@mutant("purge-on-request-unclamped", "safety", "engine")
@instead_of(SnapshotHandler, "request_purge")
def _(self: SnapshotHandler, index: int) -> None:
    """A requested purge removes entries that no snapshot covers."""
    self._raise_purge(self._parts.state.log.get(min(index, index_of(self._parts.state.committed))))


@mutant("purge-before-the-machine-is-synced", "safety", "runtime", profile="power")
@instead_of(SnapshotHandler, "_limit_to_synced")
def _(self: SnapshotHandler, upto: int) -> int:
    """Entries are purged that the state machine has applied, but not synced."""
    return upto


@mutant("sync-covers-later-batches", "safety", "runtime", profile="power")
@around(SnapshotHandler, "on_synced")
def _(original: Original[None], self: SnapshotHandler, index: int, now: float) -> None:
    """Batches that were applied while the state machine was syncing count as synced."""
    original(self, index_of(self._parts.state.applied), now)


@mutant("apply-during-a-capture", "safety", "runtime", profile="power")
@around(SnapshotBuilder, "begin")
def _(original: Original[object], self: SnapshotBuilder, *arguments: Any) -> None:
    """Entries are applied while the state machine is still capturing its snapshot."""
    original(self, *arguments)


@mutant("snapshot-keeps-the-tail", "safety", "engine")
def _(patch: Patch) -> None:
    """Installing a snapshot keeps conflicting entries in the log."""

    def installed(self: FollowingHandler, meta: SnapshotMeta, request_id: int, now: float) -> None:
        undo = Patch()
        undo.set(LogHandler, "cut", lambda self, since, now: None)
        try:
            finish(self, meta, request_id, now)
        finally:
            undo.undo()

    finish = FollowingHandler.on_snapshot_installed
    patch.set(FollowingHandler, "on_snapshot_installed", installed)


@mutant("snapshot-goes-back", "safety", "engine")
@around(FollowingHandler, "handle_install_snapshot")
def _(original: Original[None], self: FollowingHandler, request: Any, request_id: int, now: float) -> None:
    """A snapshot older than the commit index is installed."""
    state = self._parts.state
    committed = state.committed
    state.committed = None
    try:
        original(self, request, request_id, now)
    finally:
        state.committed = committed


@mutant("snapshot-acked-before-install", "safety", "engine")
@around(FollowingHandler, "handle_install_snapshot")
def _(original: Original[None], self: FollowingHandler, request: Any, request_id: int, now: float) -> None:
    """A snapshot is acknowledged when it is received, before it is published."""
    original(self, request, request_id, now)
    if self._parts.installing is request.meta:
        self._respond_snapshot(request_id, 0)


@mutant("snapshot-acked-from-memory", "safety", "engine")
def _(patch: Patch) -> None:
    """A snapshot that is not needed is acknowledged although the entries it covers are not on the disk yet."""
    original = FollowingHandler._respond_snapshot
    patch.set(
        FollowingHandler,
        "_respond_snapshot",
        lambda self, request_id, when: original(self, request_id, min(when, self._parts.state.vote_io)),
    )


@mutant(
    "snapshot-of-an-old-leader",
    "safety",
    "engine",
    equivalent="a snapshot contains only committed entries, whoever sends it, and the answer reports the vote it "
    "was made under",
)
@around(FollowingHandler, "handle_install_snapshot")
def _(original: Original[None], self: FollowingHandler, request: Any, request_id: int, now: float) -> None:
    """A snapshot of a deposed leader is installed."""
    undo = Patch()
    undo.set(FollowingHandler, "_accept_leader", lambda self, vote, lease_ms, now: True)
    try:
        original(self, request, request_id, now)
    finally:
        undo.undo()


@mutant("snapshot-with-the-latest-membership", "safety", "engine")
@around(HarnessMachines, "build")
def _(original: Original[None], self: Any, each: HarnessNode) -> None:
    """A snapshot contains the latest membership instead of the one at its last entry."""
    state = each.engine.state.membership  # type: ignore[union-attr]
    kept = state.effective, state.committed
    applied = each.applied
    if applied is not None and index_of(state.effective.log_id) > applied.index:
        state.committed = StoredMembership(applied, state.effective.membership)
    try:
        original(self, each)
    finally:
        state.effective, state.committed = kept


@mutant("commit-moves-before-install", "safety", "engine")
@around(FollowingHandler, "handle_install_snapshot")
def _(original: Original[None], self: FollowingHandler, request: Any, request_id: int, now: float) -> None:
    """The commit index moves when a snapshot is received, before it is restored."""
    original(self, request, request_id, now)
    last = request.meta.last_log_id
    if self._parts.installing is request.meta:
        self._parts.state.committed = last


@mutant("appends-during-install", "safety", "engine")
@around(FollowingHandler, "handle_append")
def _(original: Original[None], self: FollowingHandler, request: Any, request_id: int, now: float) -> None:
    """Entries are appended while a snapshot is being installed."""
    installing = self._parts.installing
    self._parts.installing = None
    try:
        original(self, request, request_id, now)
    finally:
        self._parts.installing = installing


@mutant(
    "snapshot-wish-forgotten",
    "liveness",
    "engine",
    equivalent="the snapshot policy is checked again at every commit. Only a request on an idle node is lost; "
    "tests/core/runtime/test_snapshot_building.py covers that",
)
@instead_of(SnapshotHandler, "look_again")
def _(self: SnapshotHandler) -> None:
    """A snapshot that is requested during another build is never built (openraft issue 1829)."""
    self._parts.snapshot_wanted = False


@mutant("install-never-ends", "liveness", "engine")
@around(FollowingHandler, "on_snapshot_installed")
def _(original: Original[None], self: FollowingHandler, meta: SnapshotMeta, request_id: int, now: float) -> None:
    """A node that has installed a snapshot still answers that it is busy."""
    original(self, meta, request_id, now)
    self._parts.installing = meta


@mutant("old-snapshot-replaces-new", "safety", "engine")
@instead_of(SnapshotHandler, "adopt")
def _(self: SnapshotHandler, meta: SnapshotMeta) -> None:
    """A snapshot build that ends late replaces a newer snapshot."""
    self._parts.state.snapshot = meta


@mutant(
    "anything-committed-matches",
    "safety",
    "engine",
    equivalent="leaders never contradict committed entries unless there is another bug",
)
@instead_of(RaftState, "has_log_id")
def _(self: RaftState, log_id: LogId) -> bool:
    """A follower accepts entries that contradict committed ones (openraft issue 1892)."""
    return log_id.index <= index_of(self.committed) or self.log.get(log_id.index) == log_id


@mutant("install-truncates-memberships", "safety", "engine")
@around(FollowingHandler, "on_snapshot_installed")
def _(original: Original[None], self: FollowingHandler, meta: SnapshotMeta, request_id: int, now: float) -> None:
    """A restarted node that does not know its commit index crashes when it installs a snapshot over its log."""
    state = self._parts.state
    last = meta.last_log_id
    if last is not None and state.log.get(last.index) != last:
        committed = -1 if state.committed is None else state.committed.index
        state.membership.truncate(committed + 1)
    original(self, meta, request_id, now)


@mutant("snapshot-membership-ignored", "safety", "engine")
def _(patch: Patch) -> None:
    """Installing a snapshot does not change the membership."""
    patch.set(MembershipState, "install", lambda self, snapshot_last, membership: None)
    patch.set(MembershipState, "replace", lambda self, membership: None)
