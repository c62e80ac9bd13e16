"""Observers of a running node. They cannot influence it."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Protocol

from raftkit_core.util.escaping import escape_traceback

if TYPE_CHECKING:
    from raftkit_core.types.ids import NodeId
    from raftkit_core.types.membership import StoredMembership
    from raftkit_core.types.metrics import ServerState
    from raftkit_core.types.snapshot import SnapshotMeta

log = logging.getLogger("raftkit.instrument")
log.addFilter(escape_traceback)


class Instrument:
    """Base class for observers of a node, such as metrics exporters. Override the methods you need. They are called in
    the node's event loop, so they must return at once and do slow work elsewhere.

    The first exception of each kind is logged, later ones are only counted.
    """

    def on_server_state(self, state: ServerState) -> None:
        """The node's role changed to ``state``."""

    def on_leader_change(self, leader: NodeId | None, term: int) -> None:
        """``leader`` leads in ``term``, as far as this node knows; None if there is no known leader."""

    def on_membership(self, membership: StoredMembership) -> None:
        """The latest membership in this node's log changed; it may not be committed yet."""

    def on_snapshot(self, meta: SnapshotMeta) -> None:
        """The node has stored a new snapshot, which it either built itself or received from the leader."""

    def on_storage_stall(self, seconds: float) -> None:
        """A log write has been in progress for ``seconds``. Called once per slow write."""

    def on_plugin_stall(self, name: str, seconds: float) -> None:
        """Plugin code (``name``, such as ``KvStateMachine.apply``) blocked the event loop for ``seconds``, or has not
        finished after that time."""

    def on_fatal(self, error: BaseException) -> None:
        """The node has stopped for good because of ``error``."""

    def trace(self, step: str) -> None:
        """Trace a write on its way through the node. ``step`` is the stage that it has reached: ``RaftCore.write``,
        ``CommandRunner.append_input_entries``, ``CommandRunner.commit`` or ``RaftCore.applied``. Overriding this makes
        writes slower."""


class StepTimer(Protocol):
    """Receives the duration of each call into plugin code, to detect calls that block the event loop."""

    @property
    def now(self) -> Callable[[], float]: ...

    def ran(self, plugin: object, method: str, started: float) -> None: ...


_METHODS = (
    "on_server_state",
    "on_leader_change",
    "on_membership",
    "on_snapshot",
    "on_storage_stall",
    "on_plugin_stall",
    "on_fatal",
    "trace",
)


class Instruments(Instrument):
    """Calls several instruments and ignores their errors. ``is_tracing``: whether any of them implements ``trace``.

    ``errors`` counts their exceptions, by instrument, method and type; the first of each kind is logged.
    """

    def __init__(self, instruments: Iterable[Instrument] = ()) -> None:
        self.errors: Counter[tuple[str, str, str]] = Counter()
        self._listeners: dict[str, tuple[Callable[..., Any], ...]] = dict.fromkeys(_METHODS, ())
        self._collectors: list[Any] = []
        self.is_tracing = False
        self.timer: StepTimer | None = None
        """Set by the node; reports instruments that block the event loop."""
        for instrument in instruments:
            self.add(instrument)

    def add(self, instrument: Instrument) -> None:
        """Add an instrument. Only methods that it overrides are called. If it has the method ``collect`` of a
        Prometheus collector, its metrics are added to ``/metrics``."""
        if isinstance(instrument, Instruments):
            self._collectors += instrument._collectors
        elif callable(getattr(instrument, "collect", None)):
            self._collectors.append(instrument)
        for name in _METHODS:
            method = getattr(instrument, name, None)
            if callable(method) and getattr(method, "__func__", method) is not getattr(Instrument, name):
                self._listeners[name] = (*self._listeners[name], method)
        self.is_tracing = bool(self._listeners["trace"])

    def on_server_state(self, state: ServerState) -> None:
        self._notify("on_server_state", state)

    def on_leader_change(self, leader: NodeId | None, term: int) -> None:
        self._notify("on_leader_change", leader, term)

    def on_membership(self, membership: StoredMembership) -> None:
        self._notify("on_membership", membership)

    def on_snapshot(self, meta: SnapshotMeta) -> None:
        self._notify("on_snapshot", meta)

    def on_storage_stall(self, seconds: float) -> None:
        self._notify("on_storage_stall", seconds)

    def on_plugin_stall(self, name: str, seconds: float) -> None:
        self._notify("on_plugin_stall", name, seconds)

    def on_fatal(self, error: BaseException) -> None:
        self._notify("on_fatal", error)

    def trace(self, step: str) -> None:
        if self.is_tracing:
            self._notify("trace", step)

    def _notify(self, name: str, *arguments: object) -> None:
        for method in self._listeners[name]:
            started = 0.0 if self.timer is None else self.timer.now()
            try:
                method(*arguments)
            except Exception as error:  # an instrument's error must not stop the node
                self._count(method, name, error)
            if self.timer is not None and name != "on_plugin_stall":
                self.timer.ran(getattr(method, "__self__", method), name, started)

    def _count(self, method: Callable[..., Any], name: str, error: Exception) -> None:
        owner = type(getattr(method, "__self__", method)).__qualname__
        kind = (owner, name, type(error).__qualname__)
        self.errors[kind] += 1
        if self.errors[kind] == 1:
            log.warning("instrument %s.%s failed; counted from now on", owner, name, exc_info=error)


__all__ = ["Instrument", "Instruments", "StepTimer"]
