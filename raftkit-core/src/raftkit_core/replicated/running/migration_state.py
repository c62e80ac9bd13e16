"""How far the migrations of a class have come on one machine, and what it tells whom about them."""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, Protocol

from raftkit_core.errors import CommandRejected, Overloaded
from raftkit_core.replicated.migrations import MIGRATED, Migration
from raftkit_core.replicated.running.legacy import LegacyState
from raftkit_core.replicated.running.migration_pages import Bound, Pages, PageSize
from raftkit_core.replicated.running.state import State
from raftkit_core.replicated.schema import MethodCall, Schema
from raftkit_core.types.metrics import IndexStats


class Obstacle(NamedTuple):
    """Why the leader's last attempt to migrate has not succeeded, without stored data."""

    message: str
    hint: str


class MigrationFailed(Exception):
    """Its text may quote any record, so it is for a log or a test. ``summary`` has no stored data."""

    def __init__(self, text: str, summary: str) -> None:
        super().__init__(text)
        self.summary = summary


class _Machine(Protocol):
    _state: State | LegacyState

    @property
    def schema(self) -> Schema: ...
    @property
    def runs_on_leader(self) -> bool: ...
    def index_stats(self) -> list[IndexStats]: ...


class MigrationState:
    """The migrations of ``machine``. Each copy of a machine has its own, and knows those of the ``original``."""

    def __init__(self, machine: _Machine, original: MigrationState | None = None) -> None:
        self._machine = machine
        self._original = original
        self._first_key: str | None = None
        """That of the last page, which may have run on a copy."""
        self.is_on_trial = False
        """On the leader, whether the migrations are running on a copy, or wait for their backup."""
        self.reset()

    def reset(self) -> None:
        """Forget what is known of the machine's state, which has been replaced."""
        self._is_complete = not self._machine.schema.migrations
        self._pages = Pages()
        self.failure: Obstacle | None = None
        self.timers_resume_ms = 0
        """On the leader, the cluster time until which timers wait after a migration."""

    # --- progress -----------------------------------------------------------------------------------------------------

    @property
    def pending(self) -> Migration | None:
        """As :attr:`missing`, but None until the leader runs the commands."""
        return None if self._is_complete or not self._machine.runs_on_leader else self.missing

    @property
    def missing(self) -> Migration | None:
        """The first migration of this code that the state lacks."""
        if not self._is_complete:
            for migration in self._machine.schema.migrations.values():
                if self._position(migration.progress) != MIGRATED:
                    return migration
            self._is_complete = True
        return None

    def completed(self) -> list[str] | None:
        """See ``NodeStatus.migrated``."""
        if not self._are_due:
            return None
        own = (each.progress for each in self._machine.schema.migrations.values())
        return [progress for progress in own if self._position(progress) == MIGRATED]

    def first_lacking(self, awaited: Iterable[str]) -> str | None:
        """The first of these attributes of progress whose migration the state lacks. The caller that awaits them may
        have a later release."""
        if self._is_complete and awaited is self._machine.schema.awaited_migrations:
            return None
        lacking = next((progress for progress in awaited if self._position(progress) != MIGRATED), None)
        return lacking if self._are_due else None

    @property
    def _are_due(self) -> bool:
        """Before a class switches to the leader, its methods go by ``cluster_level``, and no call waits."""
        return self._machine.schema.leader_runs_from == 1 or self._machine.runs_on_leader

    def _position(self, progress: str) -> int:
        state = self._machine._state
        position: int = dict.get(state.root, progress, 0) if isinstance(state, State) else 0
        return position

    # --- messages -----------------------------------------------------------------------------------------------------

    def describe(self) -> str:
        """Name the :attr:`missing` migration and its position."""
        if (migration := self.missing) is None:
            return "the last migration"
        position = self._position(migration.progress)
        return f"{migration.title} at position {position}" if position else migration.title

    def status(self) -> str | None:
        """See ``NodeStatus.migration``."""
        if self.pending is None:
            return None
        return f"{self.describe()} is pending" if self.failure is None else "; ".join(self.failure)

    def refusal(self) -> Overloaded:
        """The error for a call that meets a pending migration."""
        if self.failure is not None:
            return Overloaded(f"{self.failure.message}; nothing was done", hint=self.failure.hint, reason="migration")
        hint = "try again later; raftkit health says what it waits for"
        return Overloaded(f"{self.describe()} is pending; nothing was done", hint=hint, reason="migration")

    def failed(self, cause: CommandRejected | str) -> MigrationFailed:
        """The error for the page that has just failed, with its refusal or with a reason that quotes no data."""
        start = f"{self.describe()} has failed"
        key = self._first_key if self.missing is not None else None
        where = "" if key is None else f" for the key {key}"
        if isinstance(cause, str):
            return MigrationFailed(f"{start}{where}: {cause}", f"{start}: {cause}")
        return MigrationFailed(f"{start}{where}: {cause.message}", f"{start} with {cause.raised or 'an error'}")

    # --- running them -------------------------------------------------------------------------------------------------

    def page(self, migration: Migration, size: PageSize) -> MethodCall:
        """The call that runs the next page."""
        return self._machine.schema.commands[migration.command].call((size.keys,), {})

    def run_page(self, command: str, instance: Any, method: Bound, limit: int) -> None:
        """The body of a migration's ``command``. ``instance`` is the object or part that has it. A surplus call does
        nothing."""
        migration = self.pending
        state = self._machine._state
        if migration is None or migration.command != command:
            return
        assert isinstance(state, State), "the leader runs the commands"
        if state.indexes is not None:
            state.indexes.may_refuse = False  # they belong to the latest release; see check_indexes
        start = state.get(migration.progress)
        try:
            state.set(migration.progress, self._pages.run(migration, instance, method, start, limit))
        finally:
            self._first_key = (self._original or self)._first_key = self._pages.first_key

    def run_alone(self, apply: Callable[[MethodCall], object], most_keys: int | None = None) -> None:
        """Run the pending migrations on a machine that belongs to no node. ``apply`` runs a command, and raises its
        refusal. Raises: MigrationFailed."""
        before = self._machine.index_stats()
        while (migration := self.pending) is not None:
            size = PageSize(migration, most_keys=most_keys)
            while self.pending is migration:
                try:
                    apply(self.page(migration, size))
                except CommandRejected as refusal:
                    if not size.shrink():
                        raise self.failed(refusal) from refusal.__context__
                else:
                    size.note_success()
        self.check_indexes(before)

    def check_indexes(self, before: list[IndexStats]) -> None:
        """Raises: MigrationFailed if an index is worse off after the last migration than ``before`` the first."""
        for was, now in zip(before, self._machine.index_stats(), strict=True):
            if now.duplicates > was.duplicates or now.left_out > was.left_out:
                raise self.failed(f"the index {now.name} would get duplicates or unindexed records")
