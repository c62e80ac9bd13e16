"""Cases for durable state machines: the state after a restart or a failed write, the lock, the owner, and closing."""

from contextlib import suppress
from functools import partial

import pytest

from raftkit_core.errors import IdentityError, StorageCorrupt, StorageError
from raftkit_core.state_machine.capture import capture
from raftkit_core.state_machine.interface import AppliedState
from raftkit_core.testing.conformance.kit import (
    JUMPED,
    cancelled_after,
    check_released,
    refused_as_locked,
    resources,
    spoil,
)
from raftkit_core.testing.conformance.machine_case import (
    JOINT,
    MadeBatch,
    StateMachineCase,
    Step,
    apply,
    apply_all,
    batch_of,
    batches_of,
    chunks_of,
    comparable,
    fingerprint,
    log_id,
    membership_at,
    meta_at,
    stream,
)
from raftkit_core.testing.conformance.mishaps import fault_after_a_closed_loop, loss_behind_a_copy
from raftkit_core.testing.conformance.other_process import Job
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import LeaderId


class MachineDurabilityCases(StateMachineCase):
    """Cases for durable state machines. They are skipped for volatile ones."""

    async def test_m5_a_new_machine_stands_at_nothing(self) -> None:
        _, machine = await self.open_durable()
        assert await machine.applied_state() == AppliedState()
        await machine.close()

    async def test_m5_position_membership_and_records_are_those_of_the_last_batch_also_when_opened_again(self) -> None:
        opener, machine = await self.open_durable()
        membership = membership_at(4, "n1", "n2")
        batch = batch_of(1, self.commands(5), membership=membership, records=[(b"a", b"1"), (b"\x00\xff", b"")])
        await apply(machine, batch)
        expected = AppliedState(log_id(5), membership, {b"a": b"1", b"\x00\xff": b""})
        assert await machine.applied_state() == expected
        await machine.close()
        async with self.opened(opener) as again:
            assert await again.applied_state() == expected

    async def test_m5_a_machine_opened_again_goes_on_like_one_that_never_stopped(self) -> None:
        opener, machine = await self.open_durable()
        await machine.close()
        batches = batches_of(self.commands(120), 20)
        results = []
        for batch in batches:
            async with self.opened(opener) as machine:
                results += await apply_all(machine, [batch])
        async with self.opened(self.opener()) as other, self.opened(opener) as machine:
            assert await apply_all(other, batches) == results
            assert await fingerprint(machine) == await fingerprint(other)
            assert await machine.applied_state() == await other.applied_state()

    async def test_m5_a_batch_without_entries_moves_the_position_and_keeps_its_records(self) -> None:
        opener, machine = await self.open_durable()
        await apply(machine, batch_of(1, self.commands(2), records=[(b"time", b"1")]))
        before = await fingerprint(machine)
        await apply(machine, batch_of(9, [], records=[(b"time", b"2")]))
        await machine.close()
        async with self.opened(opener) as again:
            assert await again.applied_state() == AppliedState(log_id(9), StoredMembership(), {b"time": b"2"})
            assert await fingerprint(again) == before

    async def test_m5_a_batch_without_a_membership_keeps_the_last_one(self) -> None:
        opener, machine = await self.open_durable()
        membership = membership_at(1, "n1")
        await apply(machine, batch_of(1, [], membership=membership))
        await apply(machine, batch_of(2, self.commands(3)))
        await machine.close()
        async with self.opened(opener) as again:
            state = await again.applied_state()
            assert (state.applied, state.membership) == (log_id(4), membership)

    async def test_m5_records_are_put_replaced_and_deleted_by_key(self) -> None:
        opener, machine = await self.open_durable()
        await apply(machine, batch_of(1, [], records=[(b"a", b"1"), (b"b", b"1"), (b"c", b"1")]))
        await apply(machine, batch_of(2, [], records=[(b"b", b"2"), (b"a", None), (b"absent", None)]))
        await apply(machine, batch_of(3, self.commands(1), records=[(b"d", bytes(range(256)))]))
        await machine.close()
        async with self.opened(opener) as again:
            assert (await again.applied_state()).records == {b"b": b"2", b"c": b"1", b"d": bytes(range(256))}

    async def test_m5_thousands_of_records_are_kept(self) -> None:
        opener, machine = await self.open_durable()
        records = {b"s%d" % number: b"x" * (number % 50) for number in range(3000)}
        records |= {b"k" * 300: b"v" * 2**20}
        await apply(machine, batch_of(1, [], records=list(records.items())))
        await machine.close()
        async with self.opened(opener) as again:
            is_kept = (await again.applied_state()).records == records
            await apply(again, batch_of(2, [], records=[(key, None) for key in records]))
            is_deleted = not (await again.applied_state()).records
            await again.restore_all(meta_at(3), stream(await chunks_of(again)), records)
            is_restored = (await again.applied_state()).records == records
        assert (is_kept, is_deleted, is_restored) == (True, True, True)

    async def test_m5_a_batch_is_sealed_once_with_its_results(self) -> None:
        _, machine = await self.open_durable()
        batch = batch_of(1, self.commands(20))
        results = await apply(machine, batch)
        assert [list(map(comparable, each)) for each in batch.sealed] == [list(map(comparable, results))]
        empty = batch_of(21, [])
        await apply(machine, empty)
        assert empty.sealed == [[]]
        await machine.close()

    async def test_m5_a_batch_that_cannot_be_sealed_leaves_nothing(self) -> None:
        class Unsealable(MadeBatch):
            def seal(self, results: object) -> list[tuple[bytes, bytes | None]]:
                raise RuntimeError("no seal")

        opener, machine = await self.open_durable()
        await apply(machine, batch_of(1, self.commands(10), records=[(b"a", b"1")]))
        before, state = await fingerprint(machine), await machine.applied_state()
        made = batch_of(11, self.commands(1100))  # more than a machine may want to commit at once
        with pytest.raises((RuntimeError, StorageError)):
            await apply(machine, Unsealable(made.entries, 1110))
        await machine.close()
        async with self.opened(opener) as again:
            assert await again.applied_state() == state
            assert await fingerprint(again) == before

    async def test_m5_a_restore_sets_position_membership_and_records_for_good(self) -> None:
        opener, machine = await self.open_durable()
        async with self.opened(self.opener()) as source:
            await apply(source, batch_of(1, self.commands(100)))
            chunks = await chunks_of(source)
            expected = await fingerprint(source)
        await apply(machine, batch_of(1, self.commands(20), records=[(b"old", b"1"), (b"both", b"1")]))
        membership = membership_at(90, "n1", "n3")
        await machine.restore_all(meta_at(100, membership), stream(chunks), {b"both": b"2", b"new": b"3"})
        state = AppliedState(log_id(100), membership, {b"both": b"2", b"new": b"3"})
        assert await machine.applied_state() == state
        await machine.close()
        async with self.opened(opener) as again:
            assert await again.applied_state() == state
            assert await fingerprint(again) == expected
            await apply(again, batch_of(101, self.commands(5)))
            assert index_of((await again.applied_state()).applied) == 105

    async def test_m5_a_failed_restore_leaves_position_membership_and_records(self) -> None:
        opener, machine = await self.open_durable()
        await apply(machine, batch_of(1, self.commands(200), records=[(b"a", b"1")], membership=membership_at(1, "n1")))
        state, before = await machine.applied_state(), await fingerprint(machine)
        chunks = await chunks_of(machine)
        with pytest.raises(StorageCorrupt):
            await machine.restore_all(meta_at(900), stream(chunks, StorageCorrupt("cut off")), {b"a": b"2"})
        assert await machine.applied_state() == state
        await machine.close()
        async with self.opened(opener) as again:
            assert await again.applied_state() == state
            assert await fingerprint(again) == before

    @pytest.mark.parametrize("index", [10, 40])
    async def test_m5_a_restore_of_an_older_state_is_believed(self, index: int) -> None:
        """The runtime decides which snapshot to restore. The machine must not refuse one for not being newer."""
        opener, machine = await self.open_durable()
        await apply(machine, batch_of(1, self.commands(10)))
        chunks, older = await chunks_of(machine), await fingerprint(machine)
        await apply(machine, batch_of(11, self.commands(30), records=[(b"a", b"1")]))
        await machine.restore_all(meta_at(index), stream(chunks), {})
        await machine.close()
        async with self.opened(opener) as again:
            assert await again.applied_state() == AppliedState(log_id(index), meta_at(index).membership)
            assert await fingerprint(again) == older

    async def test_m5_positions_are_exact_at_sixteen_digits_and_after_entries_without_commands(self) -> None:
        """After a restore or a recovery, the log of a cluster continues at an index of 16 digits."""
        opener = self._durable_opener()
        async with self.opened(opener) as machine:
            meta = SnapshotMeta(LogId(LeaderId(2**40, "n2"), JUMPED), JOINT, "aa")
            await machine.restore_all(meta, stream(await chunks_of(machine)), {})
            assert await machine.applied_state() == AppliedState(meta.last_log_id, JOINT)
            batch = batch_of(JUMPED + 1, self.commands(5))
            batch.last_log_id = LogId(LeaderId(2**40 + 1, "n3"), JUMPED + 7)
            batch.membership = StoredMembership(batch.last_log_id, JOINT.membership)
            await apply(machine, batch)
        async with self.opened(opener) as again:
            assert await again.applied_state() == AppliedState(batch.last_log_id, batch.membership)

    async def test_m5_a_batch_of_refusals_is_sealed_and_moves_the_position(self) -> None:
        opener, (commands, refused) = self._durable_opener(), self.refusal()
        batch = batch_of(len(commands) + 2, [refused], records=[(b"a", b"1")])
        async with self.opened(opener) as machine:
            await apply(machine, batch_of(1, commands))
            results = await apply_all(machine, [batch])
            assert [[comparable(each) for each in sealed] for sealed in batch.sealed] == [results]
        async with self.opened(opener) as again:
            assert await again.applied_state() == AppliedState(batch.last_log_id, records={b"a": b"1"})

    @pytest.mark.parametrize("turns", [1, 3])
    async def test_m5_a_cancelled_batch_is_stored_whole_or_not_at_all(self, turns: int) -> None:
        opener = self._durable_opener()
        batch = batch_of(1, self.commands(50))
        async with self.opened(opener) as machine:
            await cancelled_after(turns, apply(machine, batch))
        async with self.opened(opener) as again, self.opened(self.opener()) as other:
            if (await again.applied_state()).applied is not None:
                await apply(other, batch)
            assert await again.applied_state() == await other.applied_state()
            assert await fingerprint(again) == await fingerprint(other)

    async def test_m5_a_folder_that_the_machine_creates_survives_a_power_loss(self) -> None:
        self._durable_opener()
        await self._check_new_folder("state_machine", lambda machine: apply(machine, batch_of(1, [])))

    async def test_m5_a_machine_that_is_not_durable_starts_empty(self) -> None:
        """The node applies the whole log to such a machine at each start."""
        opener = self.opener()
        if opener().durable:
            pytest.skip("this machine is durable")
        async with self.opened(opener) as machine:
            empty = await fingerprint(machine)
            await apply(machine, batch_of(1, self.commands(10)))
        async with self.opened(opener) as again:
            assert await fingerprint(again) == empty, "a machine that keeps its state must set durable = True"

    # --- M9: the lock and the owner -----------------------------------------------------------------------------------

    async def test_m9_a_second_opener_is_refused_and_told_who_holds_the_state(self) -> None:
        opener = self._durable_opener()
        async with self.opened(opener) as former:
            pass
        async with self.opened(opener) as machine:
            await former.close()
            for _ in range(2):  # closing another handle must not release the holder's lock
                second = opener()
                refusal = await refused_as_locked(second.open(self.context_of(opener)))
                await second.close()
                assert "n1" in refusal.message
                assert refusal.hint
            await apply(machine, batch_of(1, self.commands(3)))
        async with self.opened(opener) as again:
            assert index_of((await again.applied_state()).applied) == 3

    @pytest.mark.parametrize(("node_id", "group"), [("n2", "default"), ("n1", "other")])
    async def test_m9_the_state_of_another_node_or_group_is_refused_untouched(self, node_id: str, group: str) -> None:
        """The owner stays the same when a snapshot of another node is restored."""
        opener = self._durable_opener()
        source = self.opener()
        async with self.opened(source, self._changed_context(source, node_id=node_id, group=group)) as other:
            await apply(other, batch_of(1, self.commands(20)))
            chunks = await chunks_of(other)
        for index in (10, 20):
            async with self.opened(opener) as machine:
                if index == 10:
                    await apply(machine, batch_of(1, self.commands(10)))
                else:
                    await machine.restore_all(meta_at(20), stream(chunks), {})
            stranger = opener()
            with pytest.raises(IdentityError) as refused:
                await stranger.open(self._changed_context(opener, node_id=node_id, group=group))
            await stranger.close()
            assert refused.value.hint
            async with self.opened(opener) as again:
                assert index_of((await again.applied_state()).applied) == index

    async def test_m9_a_tool_creates_no_store_and_opens_one_that_exists(self) -> None:
        opener = self._durable_opener()
        tool = self._changed_context(opener, creates=False)
        with suppress(StorageError):
            async with self.opened(opener, tool):
                pass
        is_created = await self.store_exists(opener)
        async with self.opened(opener) as machine:
            await apply(machine, batch_of(1, self.commands(3)))
        async with self.opened(opener, tool) as again:
            assert index_of((await again.applied_state()).applied) == 3
        assert (is_created, await self.store_exists(opener)) == (False, True)

    async def test_m9_a_folder_that_cannot_be_used_is_a_storage_error(self) -> None:
        self._durable_opener()
        await self._check_unusable_folder("state_machine")

    async def test_m9_files_full_of_garbage_are_not_a_new_state(self) -> None:
        opener = self._durable_opener()
        self._watched_files()
        async with self.opened(opener) as machine:
            await apply(machine, batch_of(1, self.commands(10)))
        spoil(self.folder)
        with pytest.raises(StorageError):
            async with self.opened(opener) as again:
                await again.applied_state()

    # --- M10: a failed write ------------------------------------------------------------------------------------------

    @pytest.mark.parametrize("write", ["apply", "restore"])
    async def test_m10_a_failed_write_stops_the_machine_and_leaves_nothing_half_done(self, write: str) -> None:
        opener = self._durable_opener()
        records = {b"s%d" % number: b"x" * 50 for number in range(1000)}
        async with self.opened(opener) as machine:
            empty = await chunks_of(machine)
            await apply(machine, batch_of(1, self.commands(10), records=[(b"a", b"1")]))
            before, state = await fingerprint(machine), await machine.applied_state()
            chunks = await chunks_of(machine)
            await self.make_next_write_fail(machine)
            if write == "restore":
                with pytest.raises(StorageError):
                    await machine.restore_all(meta_at(20), stream(empty), records)
            else:
                for count in (2000, 1):
                    with pytest.raises(StorageError):
                        await apply(machine, batch_of(11, self.commands(count), records=[*records.items()][:count]))
                    with suppress(StorageError):  # a restore does not revive it
                        await machine.restore_all(meta_at(10, state.membership), stream(chunks), state.records)
        async with self.opened(opener) as again:
            assert await again.applied_state() == state
            assert await fingerprint(again) == before

    # --- M11: close ---------------------------------------------------------------------------------------------------

    async def test_m11_closing_twice_does_no_harm_and_a_closed_machine_writes_nothing(self) -> None:
        opener = self._durable_opener()
        await opener().close()
        async with self.opened(opener) as machine:
            await apply(machine, batch_of(1, self.commands(2)))
            chunks = await chunks_of(machine)
        await machine.close()
        with pytest.raises(StorageError):
            await apply(machine, batch_of(3, self.commands(2)))
        with pytest.raises(StorageError):
            await machine.restore_all(meta_at(9), stream(chunks), {})
        async with self.opened(opener) as again:
            assert index_of((await again.applied_state()).applied) == 2

    async def test_m11_a_closed_machine_keeps_no_thread_file_or_connection(self) -> None:
        opener = self._durable_opener()
        async with self.opened(opener):  # a driver may set up something for the whole process
            pass
        before = resources(self.folder)
        async with self.opened(opener) as machine:
            await apply(machine, batch_of(1, self.commands(10)))
            await fingerprint(machine)
            await machine.restore_all(meta_at(10), stream(await chunks_of(machine)), {})
            unread = await capture(machine)
        await check_released(self.folder, before)
        del unread

    async def test_m9_a_copy_in_the_place_of_a_file_is_noticed_or_loses_no_batch(self) -> None:
        batches = iter(batches_of(self.commands(4), 1))
        loss = await loss_behind_a_copy(
            partial(self.opened, self._durable_opener()),
            lambda machine: apply(machine, next(batches)),
            lambda machine: machine.applied_state(),
        )
        assert loss is None, loss

    @pytest.mark.process
    async def test_m11_another_loop_closes_a_machine_whose_loop_was_closed_during_a_batch(self) -> None:
        async with self.opened(self._durable_opener()) as machine:
            step = Step(1, list(map(machine.codec.encode_command, self.commands(2))))
        fault = fault_after_a_closed_loop(self._last_url(), self.folder, Job("state_machine", "abandon", steps=[step]))
        assert fault is None, fault
