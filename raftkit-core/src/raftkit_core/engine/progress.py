"""What the leader knows about one peer's log, which decides what to send next and what is committed.

``matching`` rises only when the peer acknowledges entries. A peer is in one of four states:

- ``PROBE``: it is unknown what matches beyond ``matching``; at most one request is in flight.
- ``PIPELINE``: the log matches; up to ``max_inflight`` requests are in flight, and ``next_index`` advances on send.
- ``SNAPSHOT``: the peer needs purged entries; one transfer is in flight. After a failure a probe checks first whether
  the snapshot arrived and only the response was lost.
- ``REVERTED``: the peer lost acknowledged entries under the same store id; it gets only heartbeats.

A conflict, error or reconnect raises ``epoch``, drops what is in flight and returns to PROBE at ``matching + 1``.
Responses count only under the current epoch.
"""

from collections import deque
from enum import Enum
from typing import Final

from raftkit_core.engine.inflight import Inflight
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import Node


class ProgressState(Enum):
    PROBE = "probe"
    PIPELINE = "pipeline"
    SNAPSHOT = "snapshot"
    REVERTED = "reverted"


PIPELINE: Final = ProgressState.PIPELINE
REVERTED: Final = ProgressState.REVERTED
"""Aliases of the enum members; they are read for every response, and a global is faster to look up."""


class ProgressEntry:
    """The leader's replication progress for one peer. ``matching`` is the last entry that the peer acknowledged; it
    falls only if the peer has lost data, and its index is below ``next_index``. The requests in flight cover
    consecutive ranges of entries."""

    __slots__ = (
        "epoch",
        "failures",
        "inflight",
        "leaving_from",
        "leaving_until",
        "matching",
        "next_index",
        "node",
        "probed",
        "removal_commit_seq",
        "searching_end",
        "sent_committed",
        "state",
    )

    def __init__(
        self, searching_end: int, epoch: int, matching: LogId | None = None, *, node: Node | None = None
    ) -> None:
        self.state = ProgressState.PROBE
        self.matching = matching
        self.searching_end = max(searching_end, index_of(matching) + 1)
        """The upper bound of the search for the point where the logs match: one more than the greatest index at which
        the peer's log may match the leader's."""
        self.next_index = self.searching_end
        self.inflight: deque[Inflight] = deque()
        self.epoch = epoch
        self.failures: tuple[float, float] | None = None
        """When appends began to fail in a row although the peer answered heartbeats, and when the last one failed."""
        self.probed = False
        """Whether the peer has reported a conflict in the current search for the point where the logs match. If so,
        further probes carry no entries."""
        self.sent_committed: LogId | None = None
        self.node = node
        """The peer's address; a removed node keeps its last one."""
        self.leaving_until: float | None = None
        """For a removed node, the time at which the leader stops replicating to it, even if the node has not learned of
        its removal. None for a member."""
        self.leaving_from = -1
        """Index of the entry that removed the node."""
        self.removal_commit_seq: int | None = None
        """For a removed node, the sequence number of the leader's last message before the removal was committed. A
        response to a later message shows that the node knows of that commit."""

    @property
    def waits_for_snapshot(self) -> bool:
        """Whether nothing can be sent until a snapshot is built. In every other case a probe is in flight."""
        return self.state is ProgressState.PROBE and not self.inflight

    def has_left(self, acked_seq: float) -> bool:
        """Whether the peer has the entry that removed it, and knows that it is committed."""
        if self.removal_commit_seq is None or index_of(self.matching) < self.leaving_from:
            return False
        return acked_seq > self.removal_commit_seq

    def reset(self, epoch: int) -> None:
        """Forget the requests in flight and return to state PROBE. The next probe starts after ``matching``, or at the
        end of the snapshot if one was in flight."""
        if self.state is ProgressState.PIPELINE:
            self.searching_end = index_of(self.matching) + 1
        elif self.state is ProgressState.SNAPSHOT:
            self.searching_end = self.inflight[0].last_index + 1
            self.probed = False
        self.epoch = epoch
        self.inflight.clear()
        self.state = ProgressState.PROBE

    def ack(self, matching: LogId | None) -> bool:
        """Record that the peer holds everything up to ``matching``. Returns whether that raised the peer's known
        position."""
        acked = -1 if matching is None else matching.index
        end = -1 if self.matching is None else self.matching.index
        has_advanced = acked > end
        if has_advanced:
            self.matching, end = matching, acked
        inflight = self.inflight
        if self.state is PIPELINE:
            while inflight and inflight[0].last_index <= acked:
                inflight.popleft()
        else:
            inflight.clear()
            self.state = ProgressState.PIPELINE
            self.next_index = end + 1
            self.probed = False
        if self.next_index <= end:
            self.next_index = end + 1
        if self.searching_end <= end:
            self.searching_end = end + 1
        return has_advanced

    def conflict(self, index: int, last_log_index: int) -> None:
        """Narrow the search for the point where the logs match. The peer reported that its log does not match at
        ``index`` and ends at ``last_log_index``."""
        self.inflight.clear()
        self.probed = True
        if index < self.searching_end:
            self.searching_end = index
        if last_log_index + 1 < self.searching_end:
            self.searching_end = last_log_index + 1
        self.searching_end = max(self.searching_end, index_of(self.matching) + 1)

    def probe_index(self) -> int:
        """The next index to probe. The first probe tries the end of the range that may match; later probes bisect that
        range while it is wide."""
        if not self.probed:
            return self.searching_end
        start = index_of(self.matching) + 1
        gap = self.searching_end - start
        return self.searching_end if gap < 16 else start + gap // 2

    @property
    def lowest_prev_inflight(self) -> int | None:
        """The index after which the peer still needs the log, given what is in flight; None if nothing is in flight.

        It is the index before the oldest request's entries, or the last index of the snapshot that is being sent.
        """
        return self.inflight[0].prev_index if self.inflight else None
