"""State machines that are durable on a simulated disk."""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any

import msgspec

from raftkit_core.errors import IdentityError, StorageError, StorageLocked
from raftkit_core.kv.format import encode_state
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.kv.memory_state import MemoryState
from raftkit_core.state_machine.interface import AppliedState, ApplyBatch, RaftStateMachine
from raftkit_core.testing.simulation.sim_disk import Part, SimDisk, rotten
from raftkit_core.testing.simulation.sim_machine import (
    MakeOn,
    Release1,
    Release2,
    Release3,
)
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.ids import NodeId
from raftkit_core.types.keys import KV_LEVELS_5
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.tasks import shielded


class DurableState:
    """The data of a durable state machine. It is replaced as a whole, in one transaction. ``data`` is None at first."""

    def __init__(self, owner: tuple[NodeId, str], data: Any = None, state: AppliedState | None = None) -> None:
        self.owner = owner
        """The node id and the Raft group that this data belongs to."""
        self.data = data
        self.state = AppliedState() if state is None else state

    @property
    def applied(self) -> LogId | None:
        return self.state.applied


class OnDisk(RaftStateMachine):
    """Mixin that makes a state machine durable on a :class:`SimDisk`.

    One transaction writes its data, the last applied log id, the membership, and raftkit's own records, such as client
    sessions.
    """

    durable = True

    def __init__(self, disk: SimDisk) -> None:
        super().__init__()
        self._disk = disk
        self._life = disk.life
        self._state = DurableState(("", ""))
        self._failure: StorageError | None = StorageError("the state machine is not open", subject="state machine")

    @abstractmethod
    def data(self) -> Any:
        """An immutable copy of the state."""

    @abstractmethod
    def take(self, data: Any) -> None:
        """Replace the state by ``data``, the result of :meth:`data`. None means empty."""

    async def open(self, context: AdapterContext) -> None:
        disk = self._disk
        owner = (context.node_id, context.group)
        if disk.machine_opened_by is not None:
            raise StorageLocked(
                f"the state on {disk.location} is held by node {disk.machine.owner[0]}",
                hint="stop that node first, or give this one a disk of its own",
            )
        held = DurableState(owner) if disk.machine is None else disk.machine
        if held.owner != owner:
            raise IdentityError(
                f"the state on {disk.location} belongs to {held.owner}, not to {owner}",
                hint=f"start node {held.owner[0]} on it",
            )
        if "machine" in disk.rotten:
            raise rotten(disk, "the state machine")
        disk.machine_opened_by = self
        disk.machine = self._state = held
        self._life = disk.life
        self._failure = None
        self.take(held.data)

    async def close(self) -> None:
        if self._disk.machine_opened_by is self:
            self._disk.machine_opened_by = None
            self._failure = StorageError("the state machine is closed", subject="state machine")

    async def applied_state(self) -> AppliedState:
        return self._state.state

    def apply(self, batch: ApplyBatch) -> Awaitable[Sequence[Any]]:
        self._check_writable()
        before = self._state.state
        try:
            results: Any = super().apply(batch)  # type: ignore[safe-super]
            records = dict(before.records)
            for key, value in batch.seal(results):
                if value is None:
                    records.pop(key, None)
                else:
                    records[key] = value
        except BaseException:
            self.take(self._state.data)
            raise
        membership = before.membership if batch.membership is None else batch.membership
        return self._store_batch(AppliedState(batch.last_log_id, membership, records), results)

    def _store_batch(self, state: AppliedState, results: Sequence[Any]) -> Awaitable[Sequence[Any]]:
        return self._write_to_disk(state, results)

    async def restore_all(
        self, meta: SnapshotMeta, chunks: AsyncIterator[bytes], records: Mapping[bytes, bytes]
    ) -> None:
        self._check_writable()
        await self.restore(meta, chunks)
        await self._write_to_disk(AppliedState(meta.last_log_id, meta.membership, dict(records)), ())

    def _check_writable(self) -> None:
        if self._failure is not None:
            raise StorageError(f"an earlier write failed: {self._failure}", subject="state machine")

    async def _write_to_disk(self, state: AppliedState, results: Sequence[Any]) -> Sequence[Any]:
        made = DurableState(self._state.owner, self.data(), state)
        await self._write(("machine", made))
        self._state = made
        return results

    async def _write(self, *parts: Part) -> None:
        try:
            pending = self._disk.begin(list(parts), self._life)
            if pending is not None:
                await shielded(pending)
        except StorageError as error:
            self._failure = error
            raise


class DurableKv(OnDisk, KvStateMachine):  # type: ignore[misc]
    """The built-in key-value state machine, made durable on a :class:`SimDisk`."""

    new_in = KV_LEVELS_5

    def data(self) -> Any:
        return tuple(self._contents.items())

    def take(self, data: Any) -> None:
        self._contents = MemoryState()
        self._contents.extend(data or (), sum(map(len, encode_state(data or ()))))


class DeferringKv(DurableKv):
    """As :class:`DurableKv`, but once the node allows it, batches are durable only after a sync."""

    _defers = False

    def defer_syncs(self) -> Callable[[], Awaitable[None]]:
        self._defers = True
        return self._sync

    async def _sync(self) -> None:
        self._check_writable()
        await self._write(("synced machine", self._state))

    def _store_batch(self, state: AppliedState, results: Sequence[Any]) -> Awaitable[Sequence[Any]]:
        return self._cache(state, results) if self._defers else super()._store_batch(state, results)

    async def _cache(self, state: AppliedState, results: Sequence[Any]) -> Sequence[Any]:
        await self._write()  # it takes its time, and may fail
        self._state = DurableState(self._state.owner, self.data(), state)
        if self._life == self._disk.life:
            self._disk.unsynced_machines.append(self._state)
        return results

    async def close(self) -> None:
        if self._disk.machine_opened_by is self and self._disk.unsynced_machines:
            self._disk.machine = self._disk.unsynced_machines[-1]
            self._disk.unsynced_machines.clear()
        await super().close()


class CheckpointKv(DeferringKv):
    """As :class:`DeferringKv`, but a snapshot takes a while to capture, and has the state at the end of that."""

    new_in = KV_LEVELS_5

    async def snapshot(self) -> AsyncIterator[bytes]:  # type: ignore[override]
        await asyncio.sleep((0.01, 0.1, 0.4)[index_of(self._state.applied) % 3])
        return super().snapshot()


class ReleaseOnDisk(OnDisk):
    """Mixin that makes one of the state machines ``Release1`` to ``Release3`` durable on a simulated disk."""

    def data(self) -> Any:
        return msgspec.msgpack.encode(self.get_state())  # type: ignore[attr-defined]

    def take(self, data: Any) -> None:
        kind = self.state_type  # type: ignore[attr-defined]
        self.set_state(kind() if data is None else msgspec.msgpack.decode(data, type=kind))  # type: ignore[attr-defined]


class DurableRelease1(ReleaseOnDisk, Release1):
    pass


class DurableRelease2(ReleaseOnDisk, Release2):
    pass


class DurableRelease3(ReleaseOnDisk, Release3):
    pass


RELEASES: dict[str, tuple[MakeOn, ...]] = {
    "releases": tuple(lambda disk, make=make: make() for make in (Release1, Release2, Release3)),
    "durable-releases": (DurableRelease1, DurableRelease2, DurableRelease3),
}
"""The three versions of the state machine for upgrade tests, oldest first, in an in-memory and a durable variant."""
