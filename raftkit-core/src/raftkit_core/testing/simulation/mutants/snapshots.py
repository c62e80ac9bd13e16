"""Planted bugs in snapshots and log purging."""

from __future__ import annotations

from typing import Any

from raftkit_core.engine.handlers.following import FollowingHandler
from raftkit_core.engine.handlers.log import LogHandler
from raftkit_core.engine.handlers.snapshot import SnapshotHandler
from raftkit_core.engine.membership_state import MembershipState
from raftkit_core.engine.raft_state import RaftState
from raftkit_core.testing.simulation.engine_node import HarnessNode
from raftkit_core.testing.simulation.engine_storage import HarnessMachines
from raftkit_core.testing.simulation.mutants.mutant import Patch, mutant
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta


@mutant(
    "purge-beyond-snapshot",
    "safety",
    "engine",
    "The log is purged up to the commit index, even if no snapshot covers that.",
)
def _(patch: Patch) -> None:
    original = SnapshotHandler.plan_purge

    def plan(self: SnapshotHandler) -> None:
        original(self)
        self._raise_purge(self._parts.state.committed)

    patch.set(SnapshotHandler, "plan_purge", plan)


@mutant(
    "purge-on-request-unclamped",
    "safety",
    "engine",
    "A requested purge removes entries that no snapshot covers.",
)
def _(patch: Patch) -> None:
    def request(self: SnapshotHandler, index: int) -> None:
        self._raise_purge(self._parts.state.log.get(min(index, index_of(self._parts.state.committed))))

    patch.set(SnapshotHandler, "request_purge", request)


@mutant(
    "snapshot-keeps-the-tail",
    "safety",
    "engine",
    "Installing a snapshot keeps conflicting entries in the log.",
)
def _(patch: Patch) -> None:
    def installed(self: FollowingHandler, meta: SnapshotMeta, request_id: int, now: float) -> None:
        undo = Patch()
        undo.set(LogHandler, "cut", lambda self, since, now: None)
        try:
            finish(self, meta, request_id, now)
        finally:
            undo.undo()

    finish = FollowingHandler.on_snapshot_installed
    patch.set(FollowingHandler, "on_snapshot_installed", installed)


@mutant(
    "snapshot-goes-back",
    "safety",
    "engine",
    "A snapshot older than the commit index is installed.",
)
def _(patch: Patch) -> None:
    original = FollowingHandler.handle_install_snapshot

    def handle(self: FollowingHandler, request: Any, request_id: int, now: float) -> None:
        state = self._parts.state
        committed, state.committed = state.committed, None
        try:
            original(self, request, request_id, now)
        finally:
            state.committed = committed

    patch.set(FollowingHandler, "handle_install_snapshot", handle)


@mutant(
    "snapshot-acked-before-install",
    "safety",
    "engine",
    "A snapshot is acknowledged when it is received, before it is published.",
)
def _(patch: Patch) -> None:
    original = FollowingHandler.handle_install_snapshot

    def handle(self: FollowingHandler, request: Any, request_id: int, now: float) -> None:
        original(self, request, request_id, now)
        if self._parts.installing is request.meta:
            self._respond_snapshot(request_id, 0)

    patch.set(FollowingHandler, "handle_install_snapshot", handle)


@mutant(
    "snapshot-acked-from-memory",
    "safety",
    "engine",
    "A snapshot that is not needed is acknowledged although the entries it covers are not on the disk yet.",
)
def _(patch: Patch) -> None:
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
    "A snapshot of a deposed leader is installed.",
    equivalent="a snapshot contains only committed entries, whoever sends it, and the answer reports the vote it "
    "was made under",
)
def _(patch: Patch) -> None:
    original = FollowingHandler.handle_install_snapshot

    def handle(self: FollowingHandler, request: Any, request_id: int, now: float) -> None:
        undo = Patch()
        undo.set(FollowingHandler, "_accept_leader", lambda self, vote, lease_ms, now: True)
        try:
            original(self, request, request_id, now)
        finally:
            undo.undo()

    patch.set(FollowingHandler, "handle_install_snapshot", handle)


@mutant(
    "snapshot-with-the-latest-membership",
    "safety",
    "engine",
    "A snapshot contains the latest membership instead of the one at its last entry.",
)
def _(patch: Patch) -> None:
    original = HarnessMachines.build

    def build(self: Any, each: HarnessNode) -> None:
        state = each.engine.state.membership  # type: ignore[union-attr]
        kept = state.effective, state.committed
        applied = each.applied
        if applied is not None and index_of(state.effective.log_id) > applied.index:
            state.committed = StoredMembership(applied, state.effective.membership)
        try:
            original(self, each)
        finally:
            state.effective, state.committed = kept

    patch.set(HarnessMachines, "build", build)


@mutant(
    "commit-moves-before-install",
    "safety",
    "engine",
    "The commit index moves when a snapshot is received, before it is restored.",
)
def _(patch: Patch) -> None:
    original = FollowingHandler.handle_install_snapshot

    def handle(self: FollowingHandler, request: Any, request_id: int, now: float) -> None:
        original(self, request, request_id, now)
        last = request.meta.last_log_id
        if self._parts.installing is request.meta:
            self._parts.state.committed = last

    patch.set(FollowingHandler, "handle_install_snapshot", handle)


@mutant(
    "appends-during-install",
    "safety",
    "engine",
    "Entries are appended while a snapshot is being installed.",
)
def _(patch: Patch) -> None:
    original = FollowingHandler.handle_append

    def handle(self: FollowingHandler, request: Any, request_id: int, now: float) -> None:
        installing, self._parts.installing = self._parts.installing, None
        try:
            original(self, request, request_id, now)
        finally:
            self._parts.installing = installing

    patch.set(FollowingHandler, "handle_append", handle)


@mutant(
    "snapshot-wish-forgotten",
    "liveness",
    "engine",
    "A snapshot that is requested during another build is never built (openraft issue 1829).",
    equivalent="the snapshot policy is checked again at every commit. Only a request on an idle node is lost; "
    "tests/runtime/test_snapshot_building.py covers that",
)
def _(patch: Patch) -> None:
    def look_again(self: SnapshotHandler) -> None:
        self._parts.snapshot_wanted = False

    patch.set(SnapshotHandler, "look_again", look_again)


@mutant(
    "install-never-ends",
    "liveness",
    "engine",
    "A node that has installed a snapshot still answers that it is busy.",
)
def _(patch: Patch) -> None:
    original = FollowingHandler.on_snapshot_installed

    def installed(self: FollowingHandler, meta: SnapshotMeta, request_id: int, now: float) -> None:
        original(self, meta, request_id, now)
        self._parts.installing = meta

    patch.set(FollowingHandler, "on_snapshot_installed", installed)


@mutant(
    "old-snapshot-replaces-new",
    "safety",
    "engine",
    "A snapshot build that ends late replaces a newer snapshot.",
)
def _(patch: Patch) -> None:
    def adopt(self: SnapshotHandler, meta: SnapshotMeta) -> None:
        self._parts.state.snapshot = meta

    patch.set(SnapshotHandler, "adopt", adopt)


@mutant(
    "anything-committed-matches",
    "safety",
    "engine",
    "A follower accepts entries that contradict committed ones (openraft issue 1892).",
    equivalent="leaders never contradict committed entries unless there is another bug",
)
def _(patch: Patch) -> None:
    def has(self: RaftState, log_id: LogId) -> bool:
        return log_id.index <= index_of(self.committed) or self.log.get(log_id.index) == log_id

    patch.set(RaftState, "has_log_id", has)


@mutant(
    "install-truncates-memberships",
    "safety",
    "engine",
    "A restarted node that does not know its commit index crashes when it installs a snapshot over its log.",
)
def _(patch: Patch) -> None:
    original = FollowingHandler.on_snapshot_installed

    def installed(self: FollowingHandler, meta: SnapshotMeta, request_id: int, now: float) -> None:
        state = self._parts.state
        last = meta.last_log_id
        if last is not None and state.log.get(last.index) != last:
            committed = -1 if state.committed is None else state.committed.index
            state.membership.truncate(committed + 1)
        original(self, meta, request_id, now)

    patch.set(FollowingHandler, "on_snapshot_installed", installed)


@mutant(
    "snapshot-membership-ignored",
    "safety",
    "engine",
    "Installing a snapshot does not change the membership.",
)
def _(patch: Patch) -> None:
    patch.set(MembershipState, "install", lambda self, snapshot_last, membership: None)
    patch.set(MembershipState, "replace", lambda self, membership: None)
