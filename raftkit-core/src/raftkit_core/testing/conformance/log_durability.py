"""Log storage cases with faults: power losses, failed writes, cancelled callers and refused openers."""

import asyncio
from contextlib import suppress

import pytest

from raftkit_core.errors import IdentityError, StorageError
from raftkit_core.storage.interface import LogBatch, LogState, RaftLogStorage
from raftkit_core.testing.conformance.dirty_pages import check_synced
from raftkit_core.testing.conformance.kit import (
    cancelled_after,
    check_locked,
    check_released,
    refused_as_locked,
    resources,
)
from raftkit_core.testing.conformance.log_case import (
    LogStorageCase,
    Opener,
    context,
    entries,
    identity,
    identity_with_lease,
    log_id,
    opened,
    read_all,
    vote,
    write,
)


class LogDurabilityCases(LogStorageCase):
    """Cases for the clauses L1 (exclusive open), L2 (durability), L6 (cancellation), L7 (failed writes), L11
    (close).
    """

    # --- L1: exclusive open -------------------------------------------------------------------------------------------

    async def test_l1_every_opener_is_refused_until_the_holder_has_closed(self) -> None:
        opener = self.opener()
        async with opened(opener):
            for _ in range(2):  # closing a refused handle must not release the holder's lock
                await check_locked(opener, context())
        async with opened(opener):
            pass

    @pytest.mark.process  # no process, but not worth every run
    async def test_l1_a_new_store_is_locked_for_other_nodes_too(self) -> None:
        opener = self.opener()
        holder, second = opener(), opener()
        try:
            await holder.open(context())
            assert "n1" in (await refused_as_locked(second.open(context("n2")))).message
        finally:
            await second.close()
            await holder.close()

    async def test_l1_a_store_that_never_got_an_identity_is_still_new(self) -> None:
        opener = self.opener()
        for _ in range(2):
            storage = opener()
            try:
                assert await storage.open(context()) is None
            finally:
                await storage.close()

    # --- L2: power losses ---------------------------------------------------------------------------------------------

    async def _after_power_loss(self, opener: Opener, *batches: LogBatch) -> LogState:
        """Write each batch, cut the power right after the last one, reopen the store, and return its state."""
        with self.power() as power:
            storage = opener()
            if await storage.open(context()) is None:
                await storage.save_identity(identity())
            for batch in batches:
                await write(storage, batch)
            power.cut()
            await storage.close()
            power.restore()
        after = opener()
        try:
            assert await after.open(context()) == identity(), "the identity is lost"
            return await after.read_state()
        finally:
            await after.close()

    async def test_l2_a_vote_survives_a_power_loss(self) -> None:
        state = await self._after_power_loss(self.opener(), LogBatch(vote=vote(1)), LogBatch(vote=vote(2, "n2")))
        assert state.vote == vote(2, "n2")

    async def test_l2_entries_survive_a_power_loss(self) -> None:
        opener = self.opener()
        batches = [LogBatch(entries=entries(1, start, start + 3)) for start in (0, 3, 6)]
        state = await self._after_power_loss(opener, *batches)
        assert state.last_log_id == log_id(1, 8)
        async with opened(opener) as storage:
            assert await read_all(storage, 0, 9) == entries(1, 0, 9)

    async def test_l2_a_truncation_survives_a_power_loss(self) -> None:
        batches = [LogBatch(entries=entries(1, 0, 9)), LogBatch(truncate_since=4)]
        assert (await self._after_power_loss(self.opener(), *batches)).last_log_id == log_id(1, 3)

    async def test_l2_a_purge_survives_a_power_loss(self) -> None:
        batches = [LogBatch(entries=entries(1, 0, 9)), LogBatch(purge_upto=log_id(1, 5))]
        assert (await self._after_power_loss(self.opener(), *batches)).last_purged == log_id(1, 5)

    async def test_l2_an_identity_survives_a_power_loss(self) -> None:
        assert await self._after_power_loss(self.opener()) == LogState()

    async def test_l2_a_folder_that_the_store_creates_survives_a_power_loss(self) -> None:
        await self._check_new_folder("log_storage", lambda storage: storage.save_identity(identity()))

    async def test_l2_power_losses_one_after_the_other_lose_nothing(self) -> None:
        opener = self.opener()
        for life in range(3):
            state = await self._after_power_loss(
                opener, LogBatch(vote=vote(life + 1), entries=entries(life + 1, 2 * life, 2 * life + 2))
            )
            assert (state.vote, state.last_log_id) == (vote(life + 1), log_id(life + 1, 2 * life + 1))

    @pytest.mark.parametrize("part", ["entries", "vote"])
    async def test_l2_the_kernel_has_no_unwritten_page_of_a_write(self, part: str) -> None:
        if self.python_files:
            pytest.skip("the simulated power losses check this")
        async with opened(self.opener()) as storage:

            def marked(number: int, marker: bytes) -> LogBatch:
                if part == "vote":
                    return LogBatch(vote=vote(number + 1, marker.decode()))
                return LogBatch(entries=entries(1, number, number + 1, marker))

            await check_synced(self.folder, lambda number, marker: write(storage, marked(number, marker)))

    # --- L6: cancellation ---------------------------------------------------------------------------------------------

    @pytest.mark.parametrize("turns", [0, 1, 3])
    async def test_l6_a_cancelled_open_leaves_no_claim_behind(self, turns: int) -> None:
        opener = self.opener()
        storage = opener()
        await cancelled_after(turns, storage.open(context()))
        await storage.close()
        async with opened(opener) as again:
            await write(again, LogBatch(vote=vote(1)))

    @pytest.mark.parametrize("turns", [0, 1, 3])
    async def test_l6_a_cancelled_read_harms_nobody(self, turns: int) -> None:
        async with opened(self.opener()) as storage:
            await write(storage, LogBatch(entries=entries(1, 0, 50)))
            await cancelled_after(turns, storage.read(0, 50, 1 << 20))
            assert await read_all(storage, 0, 50) == entries(1, 0, 50)
            await write(storage, LogBatch(entries=entries(1, 50, 51)))

    @pytest.mark.parametrize("turns", [0, 1, 3])
    async def test_l6_a_cancelled_save_of_the_identity_leaves_the_old_or_the_new_one(self, turns: int) -> None:
        opener = self.opener()
        old = identity()
        new = identity_with_lease(900)
        async with opened(opener) as storage:
            await cancelled_after(turns, storage.save_identity(new))
        again = opener()
        try:
            assert await again.open(context()) in (old, new)
        finally:
            await again.close()

    # --- L7: a failed write -------------------------------------------------------------------------------------------

    async def test_l7_what_was_durable_before_a_failed_write_still_is(self) -> None:
        opener = self.opener()
        async with opened(opener) as storage:
            await write(storage, LogBatch(vote=vote(1), entries=entries(1, 0, 5)))
            await self.make_next_write_fail(storage)
            with pytest.raises(StorageError):
                await write(storage, LogBatch(vote=vote(9), truncate_since=0, entries=entries(9, 0, 40, b"y" * 4096)))
        async with opened(opener) as storage:
            assert (await storage.read_state()).vote == vote(1)
            assert await read_all(storage, 0, 5) == entries(1, 0, 5)

    async def test_l7_a_failed_write_is_not_reported_as_done(self) -> None:
        async with opened(self.opener()) as storage:
            await write(storage, LogBatch(vote=vote(1)))
            await self.make_next_write_fail(storage)
            with pytest.raises(StorageError):
                await write(storage, LogBatch(entries=entries(1, 0, 40, b"y" * 4096)))
            with suppress(StorageError):
                assert await storage.read_state() == LogState(vote=vote(1))

    async def test_l7_a_dead_handle_closes_and_gives_its_claim_back(self) -> None:
        opener = self.opener()
        async with opened(opener) as storage:
            await self.make_next_write_fail(storage)
            with pytest.raises(StorageError):
                await write(storage, LogBatch(entries=entries(1, 0, 40, b"y" * 4096)))
            await storage.close()
            async with opened(opener) as again:
                await write(again, LogBatch(vote=vote(3)))

    # --- L11: close ---------------------------------------------------------------------------------------------------

    async def test_l11_closing_twice_at_once_is_closing_once(self) -> None:
        opener = self.opener()
        storage = opener()
        await storage.open(context())
        await asyncio.gather(storage.close(), storage.close())
        async with opened(opener):
            pass

    async def test_l11_closed_handles_keep_no_file_or_connection(self) -> None:
        opener = self.opener()
        async with opened(opener):  # a driver may set up something for the whole process
            pass
        before = resources(self.folder)
        locked, foreign = opener(), opener()
        async with opened(opener) as storage:
            await write(storage, LogBatch(vote=vote(1), entries=entries(1, 0, 3)))
            await read_all(storage, 0, 3)
            await refused_as_locked(locked.open(context()))
            await locked.close()
        with pytest.raises(IdentityError):
            await foreign.open(context("n2"))
        await foreign.close()
        await check_released(self.folder, before)

    async def test_l11_closing_a_handle_again_does_not_unlock_the_next_holder(self) -> None:
        opener = self.opener()
        async with opened(opener) as former:
            pass
        async with opened(opener) as holder:
            await former.close()
            await write(holder, LogBatch(vote=vote(1)))
            third = opener()
            await refused_as_locked(third.open(context()))
            await third.close()

    async def test_l11_a_closed_store_saves_no_identity(self) -> None:
        opener = self.opener()
        async with opened(opener) as storage:
            pass
        with pytest.raises(StorageError):
            await storage.save_identity(identity_with_lease(900))
        again = opener()
        try:
            assert await again.open(context()) == identity()
        finally:
            await again.close()

    async def test_l11_closing_a_stranger_does_not_close_the_holder(self) -> None:
        opener = self.opener()
        async with opened(opener) as storage:
            stranger: RaftLogStorage = opener()
            await stranger.close()
            await write(storage, LogBatch(vote=vote(1)))
            await refused_as_locked(stranger.open(context()))
            await stranger.close()
