"""A read-only view of a running node, for tests and the simulator."""

from raftkit_core.engine.engine import Engine
from raftkit_core.locks.state import LockTable
from raftkit_core.node.raft import Raft
from raftkit_core.requests.peer_rpc import PeerService
from raftkit_core.runtime.inbox import ClientWrite
from raftkit_core.sessions.state import Sessions
from raftkit_core.types.divergence import Divergence
from raftkit_core.types.log_id import LogId


class Inside:
    """Internal state of a running node that its metrics do not show. Callers must not change it."""

    __slots__ = ("_core", "_raft")

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._core = raft._core

    @property
    def engine(self) -> Engine:
        """The node's engine, with its role, vote, log ids and membership."""
        return self._core.engine

    @property
    def applied(self) -> LogId | None:
        """The last entry that the state machine has applied."""
        return self._core.worker.applied

    @property
    def sessions(self) -> Sessions:
        """The client sessions that exist as of ``applied``."""
        return self._core.worker.system.sessions

    @property
    def places(self) -> LockTable:
        """The granted and waiting requests for distributed locks, as of the last applied entry."""
        return self._core.worker.system.places

    @property
    def alarms(self) -> list[Divergence]:
        """The alarms that this node has recorded about nodes whose state differs from that of the others."""
        return self._raft._services.member.alarms

    @property
    def system_state(self) -> bytes:
        """The encoding of raftkit's own replicated state, such as client sessions and the feature version that the
        cluster has enabled. It is equal on all nodes that have applied the same entries."""
        return self._core.worker.system.encode()

    @property
    def queued(self) -> list[int]:
        """The number of requests in each message that waits in the node's input queue. Writes that arrive together
        share one message."""
        return [message.count() if isinstance(message, ClientWrite) else 1 for message in self._core.inbox]

    @property
    def machine_jobs(self) -> int:
        """Number of reads, snapshot builds and installations that wait for the state machine."""
        return len(self._core.worker._jobs)

    @property
    def parked_commands(self) -> int:
        """Number of engine commands that wait for a log write to become durable."""
        return len(self._core.runner._parked)

    @property
    def waiting(self) -> int:
        """Number of client and peer requests that wait for a response."""
        return len(self._core.waiting) + len(self._core.waiting._requests)

    def overdue_sessions(self, now: float) -> list[int]:
        """Return the ids of the sessions whose time to live is over. The list is empty unless this node is
        the leader.
        """
        keeper = self._core.sessions
        is_counting = keeper._since is not None and keeper._leadership == self.engine.period
        return [known for known, at in keeper._deadlines.items() if at <= now] if is_counting else []

    def overdue(self, since: float) -> int:
        """Count the waiting requests whose deadline was before ``since``, on this node's monotonic clock."""
        return self._core.waiting.overdue(since)

    @property
    def service(self) -> PeerService:
        """The handler of peer requests. Tests can call it as a peer would."""
        return self._raft._service


__all__ = ["Inside"]
