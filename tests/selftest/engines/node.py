"""A simulated node around one Raft engine: its durable disk, and the in-memory state that a crash removes."""

from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any, NamedTuple

from raftkit_core.engine.commands import Command, LogCommand
from raftkit_core.engine.engine import Engine
from raftkit_core.engine.log_id_list import LogIdList
from raftkit_core.engine.membership_state import MembershipState
from raftkit_core.engine.raft_state import RaftState
from raftkit_core.types.entry import MEMBERSHIP, Entry, decode_membership
from raftkit_core.types.ids import NodeId, RequestId
from raftkit_core.types.log_id import LogId, index_of, max_log_id
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.vote import Vote
from selftest.engines.disk_invariants import Disk


class Asked(NamedTuple):
    """A request that this node has not answered yet. ``arrived_at`` is on the node's own clock."""

    request: Any
    reply: Callable[[Any], None]
    arrived_at: float
    at: float
    """Arrival in virtual time."""
    held: LogId | None
    """The last log id that the node had, in its log or snapshot, when the request arrived."""
    vote: Vote
    """The node's current term and chosen candidate when the request arrived."""
    is_pre_vote: bool = False


class AskedRead(NamedTuple):
    """A client's read that this node has not answered yet.

    Its result must include all entries up to the index ``floor``. ``at`` is the virtual time at which it began.
    """

    floor: int
    by_lease: bool
    at: float


class HarnessNode:
    """A disk and an engine, with the queued log writes, the log and the state machine."""

    def __init__(self, node_id: NodeId) -> None:
        self.id = node_id
        self.disk = Disk()
        self.life = 0
        self.rate = 1.0
        self.offset = 0.0
        self.paused_until = 0.0
        self.sends_entries = True
        """If false, its requests with entries or a snapshot are lost."""
        self.write_seconds = 0.0
        """If not 0, every write of the disk takes this long, and covers all commands that were queued before it."""
        self.slowest_write = 0.0
        self.engine: Engine | None = None
        self.forget()

    @property
    def held(self) -> LogId | None:
        """The last log id of the log in memory or of the published snapshot, whichever is greater."""
        last = self.log[max(self.log)].log_id if self.log else self.disk.purged
        return max_log_id(last, None if self.disk.snapshot is None else self.disk.snapshot.last_log_id)

    def forget(self) -> None:
        """Remove everything but the disk, as a crash does."""
        self.life += 1
        self.engine = None
        self.write_queue: deque[LogCommand] = deque()
        self.log: dict[int, Entry] = {}
        self.parked: list[tuple[int, Command]] = []
        self.requests: dict[RequestId, Asked] = {}
        self.reads: dict[RequestId, AskedRead] = {}
        self.failed_appends: defaultdict[NodeId, dict[int, int]] = defaultdict(dict)
        """For each peer, the epochs that have failed since its last acknowledgement, and the number of entries sent."""
        self.applied: LogId | None = None
        self.digest = 0
        self.committed: LogId | None = None
        self.to_save: LogId | None = None
        """The commit index to save with the next write."""
        self.flushing = False
        self.last_flush = 0


def load_state(each: HarnessNode) -> RaftState:
    """Rebuild the node's in-memory log and state machine from its disk, as a real node does at startup.

    Returns the state that the node's engine starts with.
    """
    disk = each.disk
    snapshot = disk.snapshot
    if snapshot is not None and snapshot.last_log_id is not None and not _log_holds(disk, snapshot.last_log_id):
        disk.entries = {}
        disk.purged = snapshot.last_log_id
    each.log = dict(disk.entries)
    each.applied = None if snapshot is None else snapshot.last_log_id
    each.digest = 0 if snapshot is None else int(snapshot.sha256 or "0", 16)
    committed = max_log_id(disk.committed, each.applied)
    base = StoredMembership() if snapshot is None else snapshot.membership
    found = [
        StoredMembership(entry.log_id, decode_membership(entry.payload))
        for index, entry in sorted(disk.entries.items())
        if entry.kind == MEMBERSHIP and index > index_of(each.applied)
    ]
    effective = [base, *found][-1]
    settled = effective if index_of(effective.log_id) <= index_of(committed) else [base, *found][-2]
    log = LogIdList(disk.purged)
    for _, entry in sorted(disk.entries.items()):
        log.extend(entry.log_id, entry.log_id)
    each.committed = committed
    return RaftState(
        vote=disk.vote,
        log=log,
        committed=committed,
        applied=each.applied,
        membership=MembershipState(settled, effective),
        snapshot=snapshot,
        largest_lease_ms=disk.lease_ms,
    )


def _log_holds(disk: Disk, log_id: LogId) -> bool:
    entry = disk.entries.get(log_id.index)
    return log_id.index <= index_of(disk.purged) or (entry is not None and entry.log_id == log_id)
