"""Cases on when a durable state machine syncs: in every batch (M5), or when the node asks (M13)."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from raftkit_core.errors import StorageError
from raftkit_core.state_machine.capture import capture
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.testing.conformance.crash_states import CrashStates
from raftkit_core.testing.conformance.dirty_pages import check_synced
from raftkit_core.testing.conformance.kit import within
from raftkit_core.testing.conformance.machine_case import WRITE_S, Opener, apply, batch_of
from raftkit_core.testing.conformance.machine_crashes import MachineCrashCases
from raftkit_core.util.timeouts import cancelled

SLOW_READER_SECONDS = 7.0
"""Longer than SQLite waits for a reader by default, after which a checkpoint gives up without an error."""

_Sync = Callable[[], Awaitable[None]]


def _deferred(machine: RaftStateMachine) -> _Sync:
    sync = machine.defer_syncs()
    assert sync is not None, "defer_syncs has returned a function for another handle"
    return sync


async def _beside_a_snapshot(machine: RaftStateMachine, sync: _Sync, write: Callable[[], Awaitable[object]]) -> None:
    """Write and sync while a snapshot is open. The sync may wait for its reader, which ends after a while."""
    chunks = await capture(machine)

    async def write_and_sync() -> None:
        await sync()  # a checkpoint still syncs while it has something to copy
        await write()
        await sync()

    syncing = asyncio.Task(write_and_sync())
    try:
        await asyncio.wait([syncing], timeout=SLOW_READER_SECONDS)
        async with within(WRITE_S, "a sync ends"):
            async for _ in chunks:
                pass
            await syncing
    finally:
        await cancelled(syncing)


class MachineSyncCases(MachineCrashCases):
    async def _deferring_opener(self) -> Opener:
        """Skips the case unless the machine can defer its syncs."""
        async with self.opened(self._durable_opener()) as machine:
            if machine.defer_syncs() is None:
                pytest.skip("this machine syncs every batch")
        return self.opener()

    @pytest.mark.parametrize("is_deferred", [False, True], ids=["by-apply", "on-request"])
    async def test_m5_the_kernel_has_no_unwritten_page_of_a_synced_batch(self, is_deferred: bool) -> None:
        opener = await self._deferring_opener() if is_deferred else self._durable_opener()
        if self.python_files:
            pytest.skip("the simulated power losses check this")
        async with self.opened(opener) as machine:
            sync = _deferred(machine) if is_deferred else None

            async def write(number: int, marker: bytes) -> None:
                batch = batch_of(number + 1, self.commands(1), records=[(b"marker", marker)])
                step = partial(apply, machine, batch)
                await (step() if sync is None else _beside_a_snapshot(machine, sync, step))

            await check_synced(self.folder, write)

    @pytest.mark.parametrize("last", ["sync", "restore", "close"])
    async def test_m13_a_power_loss_leaves_every_batch_before_the_last_sync(self, last: str) -> None:
        await self._deferring_opener()
        script = await self._script(5)
        restored = await self._script(3, "restore")
        opener = self.opener()
        with self.power() as power:
            async with self.opened(opener) as machine:
                sync = _deferred(machine)
                for step in [*script.steps[:2], restored.steps[2] if last == "restore" else script.steps[2]]:
                    await step.perform(machine)
                if last == "sync":
                    await sync()
                if last == "close":
                    await machine.close()
                else:
                    await script.steps[3].perform(machine)
                power.cut()
            power.restore()
        await self._check_recovery(opener, script, 3, 4)

    async def test_m13_a_sync_works_while_a_snapshot_is_being_read(self) -> None:
        """``PRAGMA wal_checkpoint`` does not; sync the ``-wal`` file instead."""
        await self._deferring_opener()
        script = await self._script(2)
        opener = self.opener()
        with self.power() as power:
            async with self.opened(opener) as machine:
                sync = _deferred(machine)
                await script.steps[0].perform(machine)
                await _beside_a_snapshot(machine, sync, partial(script.steps[1].perform, machine))
                power.cut()
            power.restore()
        await self._check_recovery(opener, script, 2, 2)

    async def test_m13_a_crash_leaves_the_state_after_some_whole_batch(self) -> None:
        await self._deferring_opener()
        files = self._watched_files()
        script = await self._script(2)
        opener = self.opener()
        with files:
            crashes = CrashStates(files)
            async with self.opened(opener) as machine:
                sync = _deferred(machine)
                await script.steps[0].perform(machine)
                await sync()
                await crashes.during(0, partial(script.steps[1].perform, machine))
                await crashes.during(1, sync)

        async def check(number: int, has_returned: bool) -> None:
            await self._check_recovery(opener, script, 2 if number and has_returned else 1, 2)

        await crashes.check_each(check)

    async def test_m13_batches_and_restores_may_overlap_a_sync(self) -> None:
        await self._deferring_opener()
        script = await self._script(6)
        restored = await self._script(4, "restore")
        opener = self.opener()
        async with self.opened(opener) as machine, within(WRITE_S, "a sync ends"):
            sync = _deferred(machine)
            for number, step in enumerate(script.steps):
                await asyncio.gather(sync(), (restored.steps[3] if number == 3 else step).perform(machine))
        await self._check_recovery(opener, script, 6, 6)

    async def test_m13_a_sync_fails_after_a_failed_write(self) -> None:
        """The failure may have been that of an earlier sync, which the kernel reports only once."""
        async with self.opened(await self._deferring_opener()) as machine:
            sync = _deferred(machine)
            await apply(machine, batch_of(1, self.commands(10)))
            await self.make_next_write_fail(machine)
            with pytest.raises(StorageError):  # noqa: PT012 (a write to a cache may fail only in the sync)
                await apply(machine, batch_of(11, self.commands(2000)))
                await sync()
            with pytest.raises(StorageError):
                await sync()
