"""Refuses writes before they enter the log, if the cluster has no space for them, its commands are paused, or the
leader's state differs.

A node that cannot write stops, and disks of equal size fill up at the same time, which would stop the whole cluster. So
the leader appends only as many bytes as a quorum has reported space for. Commands that free space are always accepted,
and so are raftkit's own commands, such as those for locks.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from typing import Any, NamedTuple

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import NoSpace, RaftError
from raftkit_core.runtime.plugin_errors import PluginErrors
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.system.commands import decode_system_command
from raftkit_core.system.machine import SYSTEM_MACHINE, SystemMachine
from raftkit_core.types.entry import decode_envelope
from raftkit_core.types.ids import NodeId
from raftkit_core.types.locks import Enter
from raftkit_core.types.operations import SpaceReport

DISK_BYTES_PER_BYTE = 4
"""Disk bytes reserved for each written byte: it may be stored in the log, in a durable machine, in a write-ahead log
and in the next snapshot."""


class Limit(NamedTuple):
    """A limit on log growth: the log may grow until ``LogSizes.total`` reaches ``total_bytes``. ``reason`` names the
    disk or quota that is full at that point."""

    total_bytes: float
    reason: str = ""
    hint: str = ""
    is_used_up: bool = False
    """Whether the disk or quota was already full when it was measured."""


NO_LIMIT = Limit(inf)


class Quota(NamedTuple):
    """A service's own limit. While ``is_used_up()``, each new command that ``needs`` it is refused with ``error()``."""

    is_used_up: Callable[[], bool]
    needs: Callable[[Any], bool]
    error: Callable[[], RaftError]


class WriteLimit:
    """The limit on log growth of one node. It has no effect until :meth:`set` is called."""

    def __init__(self, engine: Engine, machine: RaftStateMachine, system: SystemMachine, errors: PluginErrors) -> None:
        self._errors = errors
        self._engine = engine
        self._state = engine.state
        self._max_uncommitted_bytes = engine.config.max_uncommitted_bytes
        self._machine = machine
        self._system = system
        self._limit = NO_LIMIT
        self._half_way = inf
        self._on_half_way: Callable[[], None] = lambda: None
        self.pause: Callable[[], RaftError] | None = None
        self._pauses_locks = False
        self.read_pause: Callable[[], RaftError] | None = None
        """The error of a leader that confirms no read, because another cluster may have the latest data."""
        self.isolation: Callable[[], RaftError] | None = None
        """The error of a node that does not serve its state. It could not give the result of a command."""
        self._quotas: list[Quota] = []

    def on_half_way(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when half of the reported space is used up, so that it is measured again."""
        self._on_half_way = callback

    def set_pause(self, error: Callable[[], RaftError] | None, *, with_locks: bool = False) -> None:
        """Refuse every new command of the application with ``error()``, and ``with_locks`` every new request for a
        lock too, until None ends the pause."""
        self.pause = error
        self._pauses_locks = error is not None and (with_locks or self._pauses_locks)

    def add_quota(self, quota: Quota) -> None:
        self._quotas.append(quota)

    def remove_quota(self, quota: Quota) -> None:
        self._quotas.remove(quota)

    def limit_of(self, node: NodeId, report: SpaceReport) -> Limit:
        """Compute the limit on log growth from the space report of ``node``. Entries that the node had not applied at
        the time of the report are subtracted from its free space."""
        state = self._engine.state
        space = report.space
        unapplied_bytes = 0 if report.applied >= state.log.last_index else state.log_sizes.after(report.applied)
        start = state.log_sizes.total - unapplied_bytes
        limits = [NO_LIMIT]
        if (spare := space.spare_disk_bytes) is not None and space.needed_bytes:
            hint = "delete data or enlarge the disks; writes resume by themselves"
            limits.append(
                Limit(start + spare / DISK_BYTES_PER_BYTE, f"{node} {space.describe_disk()}", hint, spare <= 0)
            )
        if (spare := space.spare_quota_bytes) is not None:
            hint = "delete data or raise max_state_bytes; writes resume by themselves"
            limits.append(Limit(start + spare, f"{node} {space.describe_quota()}", hint, spare <= 0))
        return min(limits)

    def set(self, limits: Mapping[NodeId, Limit], in_contact: Collection[NodeId]) -> None:
        """Use the highest limit that a quorum of the nodes ``in_contact`` allows. A node that is missing from
        ``limits`` counts as unlimited. If the nodes in contact do not form a quorum, the lowest of their limits is
        used."""
        allowing = sorted(((limits.get(node, NO_LIMIT), node) for node in in_contact), reverse=True)
        quorum: set[NodeId] = set()
        for limit, node in allowing:
            self._limit = limit
            quorum.add(node)
            if self._engine.effective.is_quorum(quorum):
                break
        self._half_way = (self._engine.state.log_sizes.total + self._limit.total_bytes) / 2

    @property
    def refusal(self) -> str | None:
        """Why every write that takes space is refused; None if there is space."""
        return self._limit.reason if self._engine.state.log_sizes.total >= self._limit.total_bytes else None

    def refusals(self, payloads: Sequence[bytes]) -> list[RaftError | None] | None:
        """The error for each of ``payloads`` that must not be appended; None if all may be."""
        if self.is_far(self._max_uncommitted_bytes) or not self._engine.is_leader:
            return None
        if self.is_far(sum(map(len, payloads))):
            return None
        refusals = []
        size_bytes = 0
        for payload in payloads:
            refusal = self.bars(payload) or self.lacks_space(payload, size_bytes + len(payload))
            refusals.append(refusal)
            size_bytes += 0 if refusal else len(payload)
        return refusals if any(refusals) else None

    def is_far(self, size_bytes: int) -> bool:
        """Whether any commands may let the log grow by ``size_bytes``, so that none needs a check of its own."""
        for quota in self._quotas:
            if quota.is_used_up():
                return False
        return (
            self.pause is None and self.isolation is None and self._state.log_sizes.total + size_bytes < self._half_way
        )

    def bars(self, payload: bytes) -> RaftError | None:
        """The error of a pause, a divergence or a quota that keeps ``payload`` out of the log, whatever its size."""
        if (error := self.pause or self.isolation) is not None:
            is_barred = self._new_command(payload) is not None or (self._pauses_locks and self._asks_for_lock(payload))
            return error() if is_barred else None
        for quota in self._quotas:
            if quota.is_used_up() and self._needs(quota, payload):
                return quota.error()
        return None

    def lacks_space(self, payload: bytes, size_bytes: int) -> NoSpace | None:
        """The error if the log may not grow by ``size_bytes``, of which the last are ``payload`` or its effect."""
        total = self._state.log_sizes.total + size_bytes
        if total >= self._half_way:
            self._on_half_way()
        if total <= self._limit.total_bytes or self._always_passes(payload):
            return None
        rest = "" if self._limit.is_used_up else ", and this write with those in progress may take more than the rest"
        return NoSpace(f"there is no space for this write: {self._limit.reason}{rest}", hint=self._limit.hint)

    def _needs(self, quota: Quota, payload: bytes) -> bool:
        body = self._new_command(payload)
        try:
            return body is not None and quota.needs(self._machine.codec.decode_command(body))
        except Exception:  # as in `_always_passes`
            return True

    def _always_passes(self, payload: bytes) -> bool:
        """Whether ``payload`` is accepted even without space: it is not a new command, or one that frees space."""
        body = self._new_command(payload)
        try:
            return body is None or self._machine.frees_space(self._machine.codec.decode_command(body))
        except Exception as error:  # refuse the write instead of stopping the leader
            self._errors.failed(self._machine, "frees_space", error, "commands that free space are refused too")
            return False

    def _asks_for_lock(self, payload: bytes) -> bool:
        envelope = decode_envelope(payload)
        if envelope.machine != SYSTEM_MACHINE or self._system.sessions.remembers(envelope.session, envelope.serial):
            return False
        return isinstance(decode_system_command(envelope.body), Enter)

    def _new_command(self, payload: bytes) -> bytes | None:
        """The application's command in ``payload``. None for one of raftkit's own commands (sessions, locks), and for a
        retry of an applied write, whose caller must learn its result."""
        envelope = decode_envelope(payload)
        if envelope.machine == SYSTEM_MACHINE or self._system.sessions.remembers(envelope.session, envelope.serial):
            return None
        return envelope.body
