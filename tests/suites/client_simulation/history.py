"""What the clients of a run saw, and when it had faults. Rules read nothing else."""

import hashlib
from dataclasses import dataclass, field
from math import inf
from types import SimpleNamespace
from typing import Any

from raftkit_core.errors import RaftError


class Call(SimpleNamespace):
    """A call of the client ``user``, with the details that its workload has recorded as further attributes.

    ``called`` and ``returned`` are virtual seconds; ``returned`` is infinite until the call ends. ``cluster`` is the
    number of the cluster that ran at its end. It has a ``result`` if it is ``ok``, and otherwise perhaps an ``error``.
    """

    returned, ok, result, error = inf, False, None, None

    @property
    def is_not_applied(self):
        return self.error is not None and self.error.outcome == "not_applied"

    def __str__(self):
        details = " ".join(f"{name}={value!r:.200}" for name, value in vars(self).items() if name not in _COMMON)
        error = self.error
        end = f"{self.result!r:.300}" if error is None else f"{error.code}, {error.outcome}: {error.message}"
        return f"{self!r} in cluster {self.cluster} {details}: {end}"

    def __repr__(self):
        return f"<{self.user} {self.what} {self.called:.3f} to {self.returned:.3f}>"


_COMMON = {"user", "what", "called", "returned", "cluster", "ok", "result", "error"}


@dataclass
class Watch:
    """A watch of ``prefix``, which began after the revision of the read ``listing``."""

    prefix: str
    listing: Call
    events: list[tuple[float, Any]] = field(default_factory=list)
    """Each ``KvEvent``, after the time at which it was delivered."""
    errors: list[tuple[float, RaftError]] = field(default_factory=list)
    ended: float = inf
    """When the client gave it up."""

    def __str__(self):
        listing = self.listing
        return f"the watch of {listing.user} on {self.prefix!r} after revision {listing.result.revision}"


@dataclass
class Fault:
    """A scene that disturbs the cluster. It has ended once the cluster is healthy again."""

    name: str
    began: float
    ended: float = inf


@dataclass
class Founding:
    """The beginning of a cluster. It has every write that the one before had acknowledged by ``kept_until``. That is
    None if it began empty."""

    time: float
    kept_until: float | None = None


@dataclass
class Run:
    """A run of a method on a leader. It has made the order ``code``, and found ``previous`` before it."""

    process: str
    term: int
    time: float
    code: str
    previous: str


@dataclass
class History:
    calls: list[Call] = field(default_factory=list)
    watches: list[Watch] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    clusters: list[Founding] = field(default_factory=list)
    options: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The arguments of each user's ``Client``. Users of the gateway have none."""
    balanced: set[str] = field(default_factory=set)
    """The users whose only endpoint is the balancer."""
    forgotten_connections: int = 0
    batches: list[int] = field(default_factory=list)
    """The number of writes in each batch that a follower has forwarded."""
    failures: list[str] = field(default_factory=list)
    """The tracebacks of exceptions that ended the run or were logged."""
    ended: float = inf
    """When the clients were told to stop."""

    def of(self, *kinds):
        return [call for call in self.calls if call.what in kinds]

    def having(self, detail):
        return [call for call in self.calls if hasattr(call, detail)]

    def cluster_at(self, time):
        return sum(founding.time <= time for founding in self.clusters[1:])

    def descends(self, later, earlier):
        """Whether the cluster ``later`` is ``earlier``, or comes from it by restores and recoveries only."""
        return earlier <= later and all(each.kept_until is not None for each in self.clusters[earlier + 1 : later + 1])

    def is_kept(self, write, cluster):
        """Whether ``cluster`` must have what the acknowledged call ``write`` did."""
        if write.cluster == cluster:
            return True
        return self.descends(cluster, write.cluster) and write.returned < self.clusters[write.cluster + 1].kept_until

    def faults_between(self, start, end):
        return {fault.name for fault in self.faults if fault.began <= end and start <= fault.ended}

    def after_calm(self, start, seconds):
        """Return the first time by which, since ``start``, there was no fault for ``seconds`` in a row."""
        for fault in self.faults:
            if fault.began < start + seconds:
                start = max(start, fault.ended)
        return start + seconds

    def digest(self):
        """A hash of the times and outcomes of everything. It is equal for equal runs."""
        calls = [(call.user, call.what, call.called, call.returned, call.ok) for call in self.calls]
        events = [(time, event.key, event.revision) for watch in self.watches for time, event in watch.events]
        return hashlib.sha256(repr((calls, events)).encode()).hexdigest()[:16]
