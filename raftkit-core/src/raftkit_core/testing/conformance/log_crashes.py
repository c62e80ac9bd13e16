"""Log storage cases with a crash in the middle of a write, a faulty disk, or a second process."""

import asyncio
import concurrent.futures
import errno
import os
import stat
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise, product
from typing import Any

import msgspec
import pytest

from raftkit_core.errors import IdentityError, StorageCorrupt, StorageError, StorageLocked
from raftkit_core.storage.interface import LogBatch, RaftLogStorage
from raftkit_core.testing.conformance.crash_states import CrashStates
from raftkit_core.testing.conformance.failing_files import failing_operation, watched_operations
from raftkit_core.testing.conformance.kit import changed, check_locked, refused_as_locked, spoil
from raftkit_core.testing.conformance.log_case import (
    NODE,
    LogStorageCase,
    Opener,
    context,
    entries,
    entry,
    identity,
    identity_with_lease,
    log_id,
    opened,
    read_all,
    vote,
    write,
)
from raftkit_core.testing.conformance.other_process import KILLED_STEPS, KILLS, Job, after_kill, other_process
from raftkit_core.testing.power import files_in, put_back
from raftkit_core.types.entry import Entry
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.vote import Vote

OPERATIONS_MAX = 30
"""How many file operations of one call fail in turn."""
UNCOMMITTED_PAYLOAD = b"spare" * 140
"""The payload of entries that are not committed, so that the next batch may replace them."""
VOTES = {
    "no vote": None,
    "next term": vote(3),
    "same term": vote(2, "n2"),
    "same leader": vote(2, committed=True),
}
"""What may follow ``vote(2)``."""


class Log(msgspec.Struct, frozen=True):
    """What a store holds, apart from its identity and ``committed``."""

    vote: Vote | None = None
    purged: LogId | None = None
    entries: tuple[Entry, ...] = ()

    def __repr__(self) -> str:
        last = [str(each.log_id) for each in self.entries[-10:]]
        return f"vote {self.vote}, purged {self.purged}, {len(self.entries)} entries that end with {last}"

    @classmethod
    async def of(cls, storage: RaftLogStorage) -> Log:
        state = await storage.read_state()
        found = await read_all(storage, index_of(state.last_purged) + 1, index_of(state.last_log_id) + 1)
        if index_of(state.committed) > index_of(state.last_purged):
            assert state.committed in [each.log_id for each in found], f"committed {state.committed} is not in the log"
        return cls(state.vote, state.last_purged, tuple(found))

    def next_batch(self) -> LogBatch:
        """Return a batch with every part that this log allows."""
        term = 1 if self.vote is None else self.vote.leader_id.term + 1
        kept = [each for each in self.entries if each.payload != UNCOMMITTED_PAYLOAD]
        start = index_of(self.purged) + 1 + len(kept)
        new = [
            *entries(term, start, start + 3, b"%700d" % term),
            *entries(term, start + 3, start + 5, UNCOMMITTED_PAYLOAD),
        ]
        truncate_since = start if len(kept) < len(self.entries) else None
        return LogBatch(vote(term), truncate_since, kept[-2].log_id if len(kept) > 1 else None, new, new[2].log_id)

    def during(self, batch: LogBatch) -> list[Log]:
        """Return this log, and the log after each part of ``batch`` in the order of clause L3."""
        states = [self, Log(batch.vote or self.vote, self.purged, self.entries)]

        def change(**fields: Any) -> None:
            states.append(msgspec.structs.replace(states[-1], **fields))

        if batch.truncate_since is not None:
            change(entries=tuple(each for each in self.entries if each.index < batch.truncate_since))
        if (upto := batch.purge_upto) is not None:
            change(purged=upto, entries=tuple(each for each in states[-1].entries if each.index > upto.index))
        change(entries=(*states[-1].entries, *batch.entries))
        return states

    def is_between(self, before: Log, after: Log) -> bool:
        """Whether this log is a part of the way through one truncation, purge or append."""
        count, (shorter, longer) = len(self.entries), sorted((before.entries, after.entries), key=len)
        if before.vote != after.vote or not len(shorter) < count < len(longer):
            return False
        if before.purged == after.purged:
            return self == Log(before.vote, before.purged, longer[:count])
        return self == Log(before.vote, longer[-count - 1].log_id, longer[-count:])


def _batches_after(log: Log, count: int) -> tuple[list[LogBatch], list[list[Log]]]:
    """Return ``count`` batches, and for each the states that :meth:`Log.during` gives."""
    batches, states = [], []
    for _ in range(count):
        batches.append(log.next_batch())
        states.append(log.during(batches[-1]))
        log = states[-1][-1]
    return batches, states


def _megabytes() -> LogBatch:
    """Return a batch of which a purge up to ``log_id(2, 9)`` leaves almost nothing."""
    return LogBatch(vote(3), entries=[*entries(1, 0, 9, b"m" * 2**20), *entries(2, 9, 12)], committed=log_id(2, 10))


async def _check_recovery(
    opener: Opener, allowed: Sequence[Log], purge_upto: LogId | None = None, *, creates: bool = True
) -> Log:
    """Check that the store holds one of ``allowed``, and that a write which is shorter than a torn one survives the
    next start. Returns the log after that write."""
    storage = opener()
    try:
        saved = await storage.open(changed(context(), creates=creates))
        assert saved in (identity(), identity_with_lease(900)), "the identity is lost"
        found = await Log.of(storage)
        if found not in allowed and not any(found.is_between(*step) for step in pairwise(allowed)):
            raise AssertionError(f"the store holds: {found}; expected: {allowed[-1]}, or the first parts of that batch")
        batch = LogBatch(vote=vote(1 if found.vote is None else found.vote.leader_id.term + 1), purge_upto=purge_upto)
        await write(storage, batch)
    finally:
        await storage.close()
    async with opened(opener) as storage:
        again = await Log.of(storage)
    assert again == found.during(batch)[-1], "a write after the recovery is lost"
    return again


class LogCrashCases(LogStorageCase):
    """Cases for the clauses L1 (exclusive open), L2 and L3 (crashes), L6 and L11 (a slow disk), L7 and L9 (faults)."""

    # --- Other processes ----------------------------------------------------------------------------------------------

    @pytest.mark.process
    async def test_l1_an_opener_in_another_process_is_refused(self) -> None:
        opener = self.opener()
        with other_process(self._last_url(), self.folder) as run:
            async with opened(opener):
                await opener().close()  # closing any descriptor of a file ends a lock of fcntl on it
                refusals = await asyncio.to_thread(run, Job("log_storage", "open"))
        assert refusals, "a second process has opened the store"
        assert NODE in refusals[0]

    @pytest.mark.process
    async def test_l2_a_field_that_a_later_release_adds_to_the_identity_is_kept(self) -> None:
        self.opener()
        with other_process(self._last_url(), self.folder) as run:
            assert run(Job("log_storage", "identity")) == ["kept"], "store the identity as one encoded value"

    @pytest.mark.process
    async def test_l2_what_was_acknowledged_survives_kill_9(self) -> None:
        """Each kill comes a little later in a batch. The batch must be there whole, or its first parts (L3)."""
        opener = self.opener()
        log = Log()
        with other_process(self._last_url(), self.folder) as run:
            async with opened(opener):
                pass
            for kill in range(KILLS):
                batches, states = _batches_after(log, KILLED_STEPS)
                done = len(run(Job("log_storage", "kill", batches=batches, share=kill / KILLS)))
                allowed = states[done] if done < len(states) else states[-1][-1:]
                log = await after_kill(partial(_check_recovery, opener, allowed))

    # --- L3: a crash at every sync ------------------------------------------------------------------------------------

    async def _crash_during(
        self, opener: Opener, batches: Sequence[LogBatch], states: Sequence[list[Log]], purge_upto: LogId | None = None
    ) -> None:
        with self._watched_files() as files:
            crashes = CrashStates(files)
            async with opened(opener) as storage:
                for number, batch in enumerate(batches):
                    await crashes.during(number, partial(write, storage, batch))

        async def check(number: int, has_returned: bool) -> None:
            await _check_recovery(opener, states[number][-1:] if has_returned else states[number], purge_upto)

        await crashes.check_each(check)

    @pytest.mark.process  # no process, but too slow for every run
    async def test_l13_what_a_start_finds_after_a_kill_survives_a_power_loss(self) -> None:
        async def fill(storage: RaftLogStorage) -> None:
            await storage.save_identity(identity())
            await write(storage, LogBatch(vote(1), entries=entries(1, 0, 6)))
            await write(storage, LogBatch(vote(2), 4, entries=entries(2, 4, 8)))
            await write(storage, LogBatch(purge_upto=log_id(1, 2)))

        await self._check_double_fault("log_storage", self.opener(), context(), fill, Log.of)

    async def test_l3_a_crash_during_a_write_leaves_the_first_parts_of_its_batch(self) -> None:
        await self._crash_during(self.opener(), *_batches_after(Log(), 2))

    async def _crash_during_each(self, count: int, payload: bytes, shapes: Iterable[tuple[Any, ...]]) -> None:
        """Give a new store ``2 * count + 2`` entries, and crash it during one more batch and during its closing. A
        shape has the vote of that batch, and says whether it truncates, purges, appends and commits."""
        opener = self.opener()
        self._watched_files()
        empty = files_in(self.folder)
        stop = 2 * count + 2
        first = LogBatch(vote(2), entries=entries(1, 0, stop, payload), committed=log_id(1, 0))
        for voted, truncates, purges, appends, commits in shapes:
            start = count + 2 if truncates else stop
            upto = {"nothing": None, "some": log_id(1, count), "all": log_id(1, start - 1), "more": log_id(2, stop)}
            new = max(start, index_of(upto[purges]) + 1)
            added = entries(2, new, new + count * appends, payload)
            committed = added[-1].log_id if added else log_id(2 if purges == "more" else 1, new - 1)
            batch = LogBatch(voted, start if truncates else None, upto[purges], added, committed if commits else None)
            states = Log().during(first)[-1].during(batch)
            put_back(self.folder, empty)
            with self._watched_files() as files:
                crashes = CrashStates(files)
                async with opened(opener) as storage:
                    await write(storage, first)
                    await crashes.during(0, partial(write, storage, batch))
                    await crashes.during(1, storage.close)

            async def check(
                number: int, has_returned: bool, states: list[Log] = states, by_tool: bool = commits
            ) -> None:
                await _check_recovery(opener, states[-1:] if number or has_returned else states, creates=not by_tool)

            await crashes.check_each(check)

    @pytest.mark.process  # no process, but too slow for every run
    @pytest.mark.parametrize("voted", VOTES)
    async def test_l3_every_shape_of_batch_is_ordered_and_then_durable(self, voted: str) -> None:
        either = (False, True)
        shapes = product([VOTES[voted]], either, ("nothing", "some", "all", "more"), either, either)
        await self._crash_during_each(2, b"payload", shapes)

    @pytest.mark.process  # no process, but too slow for every run
    @pytest.mark.parametrize(("count", "size"), [(1, 0), (12_000, 1), (5, 2**20)])
    async def test_l3_every_size_of_batch_is_ordered_and_then_durable(self, count: int, size: int) -> None:
        """Many stores split a large batch, or take a short cut for a small one."""
        shapes = [
            (None, False, "nothing", True, False),
            (vote(3), False, "nothing", True, True),
            (vote(3), True, "some", True, True),
        ]
        await self._crash_during_each(count, b"p" * size, shapes)

    async def test_l3_a_crash_while_megabytes_are_purged_loses_nothing_else(self) -> None:
        """Many stores rewrite or delete files at this point. The purge after the crash meets what that has left."""
        opener = self.opener()
        self._watched_files()
        old = _megabytes()
        async with opened(opener) as storage:
            await write(storage, old)
        batches = [LogBatch(purge_upto=log_id(2, 9)), LogBatch(entries=entries(3, 12, 13))]
        purging = Log().during(old)[-1].during(batches[0])
        await self._crash_during(opener, batches, [purging, purging[-1].during(batches[1])], log_id(3, 12))

    async def test_l1_another_node_does_not_repair_a_torn_write(self) -> None:
        opener = self.opener()
        with self._watched_files() as files:
            crashes = CrashStates(files)
            async with opened(opener) as storage:
                await crashes.during(0, partial(write, storage, Log().next_batch()))
        self._skip_sqlite()

        async def check(number: int, has_returned: bool) -> None:
            before = files_in(self.folder)
            stranger = opener()
            with pytest.raises(IdentityError):
                await stranger.open(context("n2"))
            await stranger.close()
            after = files_in(self.folder)
            is_untouched = all(
                after.get(path) == data for path, data in before.items() if data and b"%700d" % 1 in data
            )
            assert is_untouched, "the log of another node is changed"

        await crashes.check_each(check)

    @pytest.mark.process  # no process, but too slow for every run
    async def test_l1_a_second_opener_does_not_repair_what_the_holder_is_writing(self) -> None:
        """The files of an idle holder are made to look as in the middle of an append or a compaction."""
        opener = self.opener()
        with self._watched_files() as files:
            crashes = CrashStates(files)
            async with opened(opener) as storage:
                await write(storage, _megabytes())
                self._skip_sqlite()
                for batch in (
                    LogBatch(purge_upto=log_id(2, 9)),
                    LogBatch(entries=entries(3, 12, 15, UNCOMMITTED_PAYLOAD)),
                ):
                    await crashes.during(0, partial(write, storage, batch))

        async def check(number: int, has_returned: bool) -> None:
            midway = files_in(self.folder)
            holder = opener()
            await holder.open(context())
            try:
                idle = files_in(self.folder)
                unfinished = {
                    path: data
                    for path, data in midway.items()
                    if data and data != idle.get(path) and path.parent.is_dir()
                }
                for _ in range(3):  # a thread of the holder may change a file too, but not every time
                    for path, data in unfinished.items():
                        path.write_bytes(data)
                    second = opener()
                    await refused_as_locked(second.open(context()))
                    await second.close()
                    after = files_in(self.folder)
                    if not (touched := [path.name for path, data in unfinished.items() if after.get(path) != data]):
                        return
                raise AssertionError(f"a refused opener has changed {touched}")
            finally:
                with suppress(StorageError):
                    await holder.close()

        await crashes.check_each(check)

    @pytest.mark.process  # no process, but too slow for every run
    async def test_l1_an_opener_that_overlaps_the_end_of_the_holder_sees_all_it_wrote(self) -> None:
        """The opener pauses at each file operation in turn, while the holder compacts, appends and closes."""
        opener = self.opener()
        loop = asyncio.get_running_loop()
        self._watched_files()
        empty = files_in(self.folder)
        later = LogBatch(vote(5))
        last = LogBatch(vote(4), purge_upto=log_id(2, 9), entries=entries(4, 12, 14))
        expected = Log().during(_megabytes())[-1].during(last)[-1]

        async def succeed() -> tuple[StoreIdentity | None, Log] | None:
            storage = opener()
            try:
                found = await storage.open(context()), await Log.of(storage)
                await write(storage, later)
                return found
            except StorageLocked:
                return None
            finally:
                await storage.close()

        async def end(holder: RaftLogStorage) -> None:
            await write(holder, last)
            await holder.save_identity(identity_with_lease(900))
            await holder.close()

        def pause(number: int, holder: RaftLogStorage, at: int) -> None:
            if at == number:
                ending.append(asyncio.run_coroutine_threadsafe(end(holder), loop))
                concurrent.futures.wait(ending, timeout=2.0)  # the holder may be waiting for this thread

        for number in range(OPERATIONS_MAX):
            put_back(self.folder, empty)
            ending: list[concurrent.futures.Future[None]] = []
            async with opened(opener) as holder:
                await write(holder, _megabytes())
                with watched_operations(self.folder, partial(pause, number, holder)):
                    found = await asyncio.to_thread(asyncio.run, succeed())
                if not ending:
                    return
                await asyncio.wrap_future(ending[0])
            assert found in (None, (identity_with_lease(900), expected)), "open reads before it has the lock"
            await _check_recovery(opener, [expected.during(later)[-1] if found else expected])

    def _skip_sqlite(self) -> None:
        heads = [data[:18] for data in files_in(self.folder).values() if data]
        if any(head.startswith(b"SQLite format 3") and any(head[16:]) for head in heads):  # a database has a page size
            pytest.skip("SQLite repairs its files itself, and has no checksums for its own structures")

    async def test_l2_a_crash_while_the_identity_is_saved_leaves_the_old_or_the_new_one(self) -> None:
        opener = self.opener()
        batch = Log().next_batch()
        with self._watched_files() as files:
            crashes = CrashStates(files)
            async with opened(opener) as storage:
                await write(storage, batch)
                await crashes.during(0, partial(storage.save_identity, identity_with_lease(900)))

        async def check(number: int, has_returned: bool) -> None:
            storage = opener()
            try:
                assert await storage.open(context()) == identity_with_lease(900) or not has_returned, "it is lost"
            finally:
                await storage.close()
            await _check_recovery(opener, Log().during(batch)[-1:])

        await crashes.check_each(check)

    # --- A slow or faulty disk ----------------------------------------------------------------------------------------

    @pytest.mark.parametrize("ending", ["cancelled", "closed", "identity cancelled", "open cancelled"])
    async def test_l6_a_write_that_waits_for_the_disk_is_not_left_behind(self, ending: str) -> None:
        """The caller is cancelled, or the store is closed (L11), while a thread syncs."""
        opener, syncing, (batches, states) = self.opener(), threading.Event(), _batches_after(Log(), 1)
        synced = threading.Event()
        storage = opener()
        second = opener()

        def slowly(descriptor: int | None) -> None:
            if ending == "open cancelled" and descriptor is not None and stat.S_ISDIR(os.fstat(descriptor).st_mode):
                return  # a store may sync its folder before it takes the lock in it
            if not syncing.is_set():
                syncing.set()
                time.sleep(0.1)
                synced.set()

        with self._watched_files() as files:
            async with opened(opener):
                pass
            if ending == "open cancelled":
                work: Awaitable[object] = storage.open(context())
            else:
                await storage.open(context())
                is_identity = ending == "identity cancelled"
                work = storage.save_identity(identity_with_lease(900)) if is_identity else write(storage, batches[0])
            files.before_sync = slowly
            task = asyncio.ensure_future(work)
            while not syncing.is_set() and not task.done():  # noqa: ASYNC110 (a thread sets it)
                await asyncio.sleep(0.001)
            if not syncing.is_set():
                files.before_sync = lambda descriptor: None
                synced.set()
            if ending != "closed":
                for _ in range(2):  # as by a timeout, and then by a shutdown
                    task.cancel()
                    await asyncio.sleep(0)
                await asyncio.gather(task, return_exceptions=True)
            closing = asyncio.ensure_future(storage.close())
            try:
                await asyncio.wait([closing], timeout=0.02)
                assert synced.is_set() or not closing.done(), "close has returned while a thread still writes"
                with suppress(StorageLocked):
                    await second.open(context())
                    assert synced.is_set(), "the lock is released while a thread still writes"
            finally:
                await asyncio.gather(closing, second.close())
            if ending == "closed":
                await task
        await _check_recovery(opener, [states[0][-1]] if ending == "closed" else [Log(), states[0][-1]])

    @pytest.mark.process  # no process, but too slow for every run
    async def test_l8_entries_that_stay_can_be_read_at_every_step_of_a_write(self) -> None:
        opener = self.opener()
        loop = asyncio.get_running_loop()
        self._watched_files()
        reads: list[concurrent.futures.Future[list[Entry]]] = []

        def read(at: int) -> None:
            if is_writing:
                reads.append(asyncio.run_coroutine_threadsafe(read_all(storage, 10, 11), loop))
                concurrent.futures.wait(reads[-1:], timeout=0.05)  # a read may wait for the write

        async with opened(opener) as storage:
            await write(storage, _megabytes())
            is_writing = True
            with watched_operations(self.folder, read):
                await write(storage, LogBatch(vote(4), 11, log_id(2, 9), entries(4, 11, 14)))
            is_writing = False
            for each in reads:
                assert await asyncio.wrap_future(each) == entries(2, 10, 11)

    @pytest.mark.parametrize("what", ["entries", "vote", "identity"])
    async def test_l7_a_failed_sync_is_an_error_and_ends_the_handle(self, what: str) -> None:
        """After a failed sync, the kernel may have dropped the data, and report success the next time."""
        failed: list[int] = []

        def fail_once(descriptor: int | None) -> None:
            if descriptor is not None and not failed:
                failed.append(descriptor)
                code = errno.ENOSPC if what == "entries" else errno.EIO
                raise OSError(code, os.strerror(code))

        opener = self.opener()
        batch = LogBatch(vote=vote(2)) if what == "vote" else LogBatch(entries=entries(1, 0, 3))
        with self._watched_files() as files:
            async with opened(opener) as storage:
                files.before_sync = fail_once
                with pytest.raises(StorageError):  # noqa: PT012
                    await (
                        storage.save_identity(identity_with_lease(900)) if what == "identity" else write(storage, batch)
                    )
                    if not failed:
                        pytest.skip("this adapter does not sync through Python")
                with pytest.raises(StorageError):
                    await write(storage, LogBatch(vote=vote(3)))
                with pytest.raises(StorageError):
                    await storage.save_identity(identity())
                await check_locked(opener, context())  # L1: until it is closed
        await _check_recovery(opener, Log().during(batch))

    @pytest.mark.process  # no process, but too slow for every run
    @pytest.mark.parametrize("what", ["append", "truncate", "purge"])
    async def test_l7_whichever_file_operation_fails_nothing_acknowledged_is_lost(self, what: str) -> None:
        """A store may get over a failure, as that of deleting an old file. If it reports one, the handle is dead."""
        batch = {
            "append": LogBatch(entries=entries(3, 12, 14, b"a" * 2**20)),
            "truncate": LogBatch(vote(4), 11, entries=entries(4, 11, 12)),
            "purge": LogBatch(purge_upto=log_id(2, 9)),
        }[what]
        opener = self.opener()
        later = LogBatch(vote(5))
        self._watched_files()
        async with opened(opener) as storage:
            await write(storage, _megabytes())
        image = files_in(self.folder)
        states = Log().during(_megabytes())[-1].during(batch)
        for number in range(OPERATIONS_MAX):
            put_back(self.folder, image)
            with self._watched_files() as files:
                storage = opener()
                await storage.open(context())
                with failing_operation(self.folder, number) as calls:
                    [first] = await asyncio.gather(write(storage, batch), return_exceptions=True)
                [second] = await asyncio.gather(write(storage, later), return_exceptions=True)
                files.cut()
                with suppress(StorageError):
                    await storage.close()
                files.restore()
            if len(calls) <= number:
                return
            failed = f"after os.{calls[number]} has failed, as call {number} of {calls}"
            assert all(each is None or isinstance(each, StorageError) for each in (first, second)), failed
            assert second or not first, f"a later write succeeds {failed}"
            acknowledged = states[-1].during(later)
            try:
                await _check_recovery(opener, states if first else acknowledged if second else acknowledged[-1:])
            except AssertionError as error:
                raise AssertionError(f"{failed}: {error}") from error

    @pytest.mark.process  # no process, but too slow for every run
    async def test_l1_whichever_file_operation_fails_in_open_the_store_stays_whole_and_free(self) -> None:
        opener = self.opener()
        batch = Log().next_batch()
        self._watched_files()
        async with opened(opener) as storage:
            await write(storage, batch)
        image = files_in(self.folder)
        for number in range(OPERATIONS_MAX):
            put_back(self.folder, image)
            storage = opener()
            with failing_operation(self.folder, number) as calls, suppress(StorageError):
                assert await storage.open(context()) == identity(), "a store that cannot be read counts as new"
            with suppress(StorageError):
                await storage.close()
            await _check_recovery(opener, Log().during(batch)[-1:])
            if len(calls) <= number:
                return

    @pytest.mark.process  # no process, but too slow for every run
    async def test_l2_a_long_log_is_whole_after_each_large_append_truncation_and_purge(self) -> None:
        """Its counts and sizes are beyond the pages, buffers and files that stores usually have."""
        opener = self.opener()
        expected = list[Entry]()
        small = [entry(1, index, b"%d" % index) for index in range(20, 70_020)]
        for batch in (
            LogBatch(vote(1), entries=[*entries(1, 0, 20, b"m" * 2**20), *small]),
            LogBatch(truncate_since=40_000),
            LogBatch(purge_upto=log_id(1, 12_000), entries=entries(1, 40_000, 40_012, b"n" * 2**20)),
            LogBatch(purge_upto=log_id(1, 40_010)),
        ):
            start, stop = index_of(batch.purge_upto) + 1, batch.truncate_since or 2**63
            expected = [*(each for each in expected if start <= each.index < stop), *batch.entries]
            for is_reopened in (False, True):
                async with opened(opener) as storage:
                    if not is_reopened:
                        await write(storage, batch)
                    is_whole = await Log.of(storage) == Log(vote(1), batch.purge_upto, tuple(expected))
                assert is_whole, f"the log is not that from {expected[0].index} to {expected[-1].index}"

    async def test_l2_a_write_that_the_system_takes_in_part_is_finished_or_fails(self) -> None:
        """``os.write`` and ``os.pwrite`` may write fewer bytes than they are given, as on a nearly full disk."""

        def in_part(real: Callable[..., int], descriptor: int, data: Any, *offset: int) -> int:
            is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
            return real(descriptor, memoryview(data)[: max(len(data) // 2, 4096)] if is_file else data, *offset)

        opener = self.opener()
        batch = LogBatch(entries=entries(1, 0, 3, bytes(range(251)) * 40))
        self._watched_files()
        allowed = Log().during(batch)
        async with opened(opener) as storage:
            with pytest.MonkeyPatch.context() as patch:
                for name in ("write", "pwrite"):
                    patch.setattr(os, name, partial(in_part, getattr(os, name)))
                [error] = await asyncio.gather(write(storage, batch), return_exceptions=True)
        assert error is None or isinstance(error, StorageError)
        await _check_recovery(opener, allowed if error else allowed[-1:])

    async def test_l1_a_folder_that_cannot_be_used_is_a_storage_error(self) -> None:
        await self._check_unusable_folder("log_storage")

    async def test_l9_files_full_of_garbage_are_not_a_new_store(self) -> None:
        opener = self.opener()
        self._watched_files()
        async with opened(opener) as storage:
            await write(storage, Log().next_batch())
        spoil(self.folder)
        with pytest.raises(StorageError):
            async with opened(opener) as storage:
                await Log.of(storage)

    async def test_l9_a_changed_byte_in_an_earlier_write_is_found_or_does_no_harm(self) -> None:
        await self._check_changed_bytes(LogBatch(vote(2), entries=[entry(2, 0)]))

    @pytest.mark.process  # no process, but too slow for every run
    async def test_l9_a_changed_byte_in_megabytes_is_found_or_does_no_harm(self) -> None:
        await self._check_changed_bytes(LogBatch(vote(2), entries=entries(2, 0, 2, b"m" * 2**20)))

    @pytest.mark.process  # no process, but too slow for every run
    async def test_l9_a_changed_byte_in_the_identity_is_found_or_does_no_harm(self) -> None:
        await self._check_changed_bytes(LogBatch(vote(2), entries=[entry(2, 0)]), damaged=0)

    async def _check_changed_bytes(self, earlier: LogBatch, damaged: int = 1) -> None:
        """Flip a bit or zero a range of what the write with the number ``damaged`` has changed. The last write is
        spared, because damage there may look like a write that a crash has cut short."""
        opener = self.opener()
        self._watched_files()
        images = [files_in(self.folder)]
        count = len(earlier.entries)
        for batch in (LogBatch(), earlier, LogBatch(entries=entries(2, count, count + 2))):
            async with opened(opener) as storage:
                await write(storage, batch)
                expected = await Log.of(storage)
            images.append(files_in(self.folder))
        self._skip_sqlite()
        refusal = StorageCorrupt if damaged else (StorageError, IdentityError)  # it may look like another format
        for path, last in images[-1].items():
            before, written = images[damaged].get(path) or b"", images[damaged + 1].get(path) or b""
            if last is None or before == written:
                continue
            common = range(min(len(written), len(last)))
            places = [at for at in common if written[at] == last[at] and before[at : at + 1] != written[at : at + 1]]
            flips = [(at, bytes([last[at] ^ 0x10])) for at in [*places[:16], *places[16 :: len(places) // 12 + 1]]]
            for at, damage in [*flips, *((at, bytes(len(places[:16]))) for at in places[:1])]:
                put_back(self.folder, images[-1] | {path: last[:at] + damage + last[at + len(damage) :]})
                storage = opener()
                try:
                    found = (await storage.open(context()), await Log.of(storage))
                except refusal:
                    continue
                finally:
                    await storage.close()
                is_harmless = found == (identity(), expected)
                assert is_harmless, f"damage at byte {at} of {path.name} is not noticed"
