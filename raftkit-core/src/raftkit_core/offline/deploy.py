"""Predicts a rolling deploy of a replicated class: it restores a saved snapshot with the new code, as a node would."""

from collections import Counter, deque
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import Literal

import msgspec

from raftkit_core.errors import BadCommand, LevelMismatch, LevelTooLow
from raftkit_core.offline.seed import inspect, pieces
from raftkit_core.replicated.editing.derived_fields import stale_fields
from raftkit_core.replicated.editing.layouts import Layout, layout_of
from raftkit_core.replicated.editing.stored_types import readable
from raftkit_core.replicated.encoding.readers import Reader, has_code
from raftkit_core.replicated.encoding.snapshot_frames import read_frames
from raftkit_core.replicated.encoding.values import ENCODING_ERRORS
from raftkit_core.replicated.indexing.upkeep import Indexes
from raftkit_core.replicated.leader.machine import LeaderMachine
from raftkit_core.replicated.leader.trial import try_alone
from raftkit_core.replicated.running.machine import ReplicatedMachine
from raftkit_core.replicated.running.migration_state import MigrationFailed
from raftkit_core.replicated.running.snapshots import HEADER_FRAME, Header
from raftkit_core.replicated.running.state import State
from raftkit_core.runtime.snapshots import adopt_levels
from raftkit_core.state_machine.levels import Levels
from raftkit_core.state_machine.nesting import with_stack_headroom
from raftkit_core.state_machine.python_version import PYTHON
from raftkit_core.storage.snapshot_format import read_snapshot
from raftkit_core.system.machine import SystemMachine
from raftkit_core.types.kv import KV_MACHINE
from raftkit_core.types.metrics import IndexStats
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.checkpoint import with_checkpoints

_TYPES_FIRST = "if this release changes no method, deploy it; otherwise first deploy one that only adds the types"
_FULL_STOP = "The data fits this code, so you can also run raftkit cluster prepare-edit and restart all nodes together"
_OTHER_PYTHON = (
    "if the nodes keep their Python, run this check on that version; to change it, run raftkit cluster prepare-edit"
    " and restart all nodes together"
)
_CONSTANT = "write a constant, such as None, and let a command set the value"


class Forecast(msgspec.Struct, kw_only=True):
    """What a deploy would do. After one that is ``one_way``, the running release no longer starts."""

    verdict: Literal["reversible", "one_way", "refused"] = "reversible"
    reason: str | None = None
    way: str | None = None
    starts_after_full_stop: bool = True
    changes: list[str] = []
    timers: list[str] = []
    """A sentence for each kind of pending timer that the new code cannot run."""
    computed: list[str] = []
    """The attributes and fields whose initial value or default differs between two imports."""
    notes: list[str] = []
    stale: dict[str, int] = {}
    """The number of stored records for which this code derives another value, by field and attribute."""
    indexes: list[IndexStats] = []
    index_examples: list[str] = []
    """As in ``StateSizes``."""
    index_seconds: float = 0.0
    """How long this process has taken to build the indexes."""


async def check_deploy(
    path: Path, machine: ReplicatedMachine, other_import: Mapping[str, int], pythons: Mapping[str, str] = {}
) -> Forecast:
    """Compare the new ``machine`` with the snapshot at ``path``. ``other_import`` has its ``declared_values`` in
    another process, and ``pythons`` each member's version of Python, or "". Raises: LevelTooLow, StorageError."""
    saved = inspect(path)
    if (running := saved.header.machine) != machine.name:
        reason = f"the cluster runs {running}, and this class is named {machine.name}"
        way = "name the cluster or group that runs this class, with -e or --group"
        if running != KV_MACHINE:
            way = f'if you have renamed the class, give it name="{running}"; otherwise {way}'
        return Forecast(verdict="refused", reason=reason, way=way, starts_after_full_stop=False)
    reader = await read_snapshot(with_checkpoints(pieces(path)))
    system = SystemMachine()
    system.restore(reader.system)
    check = _Check(machine, system, await _header_of(reader.machine_chunks()))
    check.found.computed = [name for name, each in machine.declared_values().items() if other_import.get(name) != each]
    check.compare_types()
    await check.restore(path, saved.meta)
    check.check_computed_values()
    check.compare_pythons(pythons)
    return check.found


async def _header_of(chunks: AsyncIterator[bytes]) -> Header:
    found = []

    def take(name: str, encoded: msgspec.Raw) -> None:
        if name == HEADER_FRAME:
            found.append(msgspec.msgpack.decode(encoded, type=Header))

    await read_frames(chunks, take)
    if not found:
        raise _too_old()
    return found[0]


def _too_old() -> LevelTooLow:
    hint = "take a new backup once all nodes run this raftkit, or compare the two classes with check_upgrade"
    return LevelTooLow("an older raftkit has written this snapshot, without the types of its class", hint=hint)


class _Check:
    def __init__(self, machine: ReplicatedMachine, system: SystemMachine, header: Header) -> None:
        self._machine = machine
        self._system = system
        self._header = header
        self._stored = msgspec.msgpack.decode(header.layout, type=Layout)
        self._levels = Levels.of(machine).with_annotated_types()
        self._level = system.level(machine.name)
        self._is_on_leader = self._stored.leader_runs_from is not None and self._stored.leader_runs_from <= self._level
        self.found = Forecast()

    def _conclude(self, verdict: Literal["one_way", "refused"], reason: str, way: str | None) -> None:
        self.found.verdict = verdict
        self.found.reason = reason
        self.found.way = way

    def compare_types(self) -> None:
        if self._levels.newest > self._level:
            way = "to keep a rollback possible, start one node with hold_levels"
            self._conclude("one_way", f"the level rises from {self._level} to {self._levels.newest}", way)
        try:
            if not self._is_on_leader:
                self._compare_levels()
            elif isinstance(self._machine, LeaderMachine):
                self._compare_stored_types(self._machine)
        except LevelMismatch as error:
            self._conclude("refused", error.message, f"{error.hint}. {_FULL_STOP}")
            self._system.stored_types = {}  # as prepare-edit does

    def _compare_levels(self) -> None:
        if not (places := self._header.places):
            raise _too_old()
        if self._levels.leader_runs_from > self._level:  # otherwise the restore refuses it
            self.found.changes += _changes(places, self._levels.description(self._levels.newest_described))
        self.found.notes.append(
            "Every node runs the commands, so a changed command can make nodes diverge. The verdict covers only the"
            " types; compare the methods with check_upgrade."
        )
        if (difference := self._levels.difference(places, self._level)) is not None:
            raise LevelMismatch(f"{self._machine.name}: {difference.what}", hint=difference.hint)

    def _compare_stored_types(self, machine: LeaderMachine) -> None:
        recorded = self._system.stored_types
        own = layout_of(machine.schema)
        before = self._stored
        if not recorded:
            names = [name for name in before.firsts | own.firsts if before.lines.get(name) != own.lines.get(name)]
            self.found.changes += [f"changed {name}" for name in names]
            way = "the data fits, so restart all nodes together; or run raftkit cluster prepare-edit --cancel and retry"
            return self._conclude("refused", "the nodes are prepared for an edit with downtime", way)
        self.found.changes += _changes(recorded, machine.stored_types)
        for name in self._header.unassigned:
            if own.firsts.get(name, before.firsts[name]) != before.firsts[name]:
                self.found.changes.append(f"changed {name}: another initial value")
        machine.check_stored_types(recorded)
        if machine.stored_types != recorded:
            self._conclude("one_way", "the cluster records the added types", _TYPES_FIRST)

    async def restore(self, path: Path, meta: SnapshotMeta) -> None:
        machine = self._machine
        reader = await read_snapshot(with_checkpoints(pieces(path)))
        try:
            if (oldest := self._levels.oldest) > self._level:
                message = f"{machine.name} is at level {self._level}, and this code needs {oldest} or higher"
                raise LevelMismatch(message, hint="first deploy a release that knows both")
            machine.check_edit(self._header.layout, self._level)
            adopt_levels(machine, self._system)
            await machine.restore(meta, reader.machine_chunks())
            if machine.has_other_hash:
                hint = "keep the way in which records are built; if the running release fails too, see raftkit status"
                raise LevelMismatch("this code restores another state than the backup has", hint=hint)
            await self._read_records()
            await self._try_migrations()
            self._note_indexes()
        except LevelMismatch as error:
            self._conclude("refused", error.message, error.hint)
            self.found.starts_after_full_stop = False
        if isinstance(machine, LeaderMachine) and self._is_on_leader:
            counts = Counter(_unfit_timers(machine))
            self.found.timers = [f"{count} for {method}(): {why}" for (method, why), count in counts.most_common(20)]

    async def _try_migrations(self) -> None:
        """Run the leader's trial, and then migrate the data for the later checks. Raises: LevelMismatch."""
        machine = self._machine
        migrations = machine.migrations
        if migrations.pending is None or not isinstance(machine, LeaderMachine):
            if migrations.missing is not None:
                self.found.notes.append("The migrations were not tried, because every node still runs the commands.")
            return
        try:
            await try_alone(machine)
            migrations.run_alone(machine.apply)
        except MigrationFailed as error:
            raise LevelMismatch(str(error), hint="fix the migration, or correct the data first") from error
        self.found.notes.append("The pending migrations succeed on this data. Calls wait while they run.")
        if self.found.way == _TYPES_FIRST:  # the earlier methods would write values that are never converted
            self.found.way = "deploy the migrations together with the methods that expect them"

    def _note_indexes(self) -> None:
        state = self._machine._state
        if not isinstance(state, State) or not self._machine.schema.indexes:
            return
        if (indexes := state.indexes) is None:  # nodes will build them when the class switches to the leader
            indexes = Indexes(self._machine.schema.indexes)
            deque(indexes.build(state.root), 0)
        self.found.indexes = indexes.stats()
        self.found.index_examples = indexes.examples(state.root)
        self.found.index_seconds = indexes.build_seconds

    async def _read_records(self) -> None:
        """Read the records with code as a method would. A restore does not, if the leader runs the commands."""
        infos = {name: each.shape.info for name, each in self._machine.schema.attributes.items()}
        readers = {name: Reader(info) for name, info in infos.items() if has_code(info)}
        stale = Counter[str]()

        def take(name: str, encoded: msgspec.Raw) -> None:
            if name in readers and name not in self._header.misfits:
                try:
                    value = with_stack_headroom(readers[name].read, encoded)
                except ENCODING_ERRORS as error:
                    hint = "keep the validator that has made this value"
                    raise LevelMismatch(f"a value in {name} does not fit this code: {error}", hint=hint) from error
                stale.update(f"{field} in {name}" for field in stale_fields(value))

        await read_frames(self._machine.snapshot(), take)
        self.found.stale = dict(sorted(stale.items()))

    def check_computed_values(self) -> None:
        in_use = self._machine.declared_values()
        if (names := [name for name in self.found.computed if name in in_use]) and self.found.starts_after_full_stop:
            self._conclude("refused", f"{', '.join(names)} would depend on where and when a node starts", _CONSTANT)

    def compare_pythons(self, pythons: Mapping[str, str]) -> None:
        """Only commands that run on every node depend on the version of Python."""
        others = ", ".join(f"{node} runs {each}" for node, each in sorted(pythons.items()) if each not in ("", PYTHON))
        unknown = ", ".join(sorted(node for node, each in pythons.items() if not each))
        if unknown or not (pythons or self._is_on_leader):  # a saved snapshot does not tell
            note = f"The version of Python on {unknown or 'the nodes'} is unknown."
            if not self._is_on_leader:
                note += f" A rolling deploy is safe only if it is {PYTHON}, as in this check."
            self.found.notes.append(note)
        if not others:
            return
        difference = f"this check runs on Python {PYTHON}, but {others}"
        if self._is_on_leader:
            self.found.notes.append(f"Only the leader runs the commands, so it does not matter that {difference}.")
        elif self.found.verdict != "refused":
            self._conclude("refused", f"{difference}, and commands can compute other results there", _OTHER_PYTHON)


def _unfit_timers(machine: LeaderMachine) -> Iterator[tuple[str, str]]:
    for timer in machine.timers:
        try:
            machine.codec.decode_timer(timer.body)
        except BadCommand as error:
            yield timer.method, error.message


def _changes(before: Mapping[str, str], now: Mapping[str, str]) -> Iterator[str]:
    """Yield a line for each changed path, except those within one that is added or removed."""
    within: tuple[str, ...] = ()
    for path in sorted({*before, *now}):
        if before.get(path) == now.get(path) or path.startswith(within):
            continue
        if path in before and path in now:
            old, new = readable(before[path]), readable(now[path])
            yield f"changed {path}: " + ("another value" if old == new else f"was {old}, is {new}")
        else:
            within += tuple(path + sign for sign in ":.[<=")
            yield f"added   {path}: {readable(now[path])}" if path in now else f"removed {path}"
