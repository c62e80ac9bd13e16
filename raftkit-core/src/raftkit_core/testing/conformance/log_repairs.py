"""Log storage cases for the optional methods that list, check and rewrite the files of an open store."""

import asyncio
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from raftkit_core.errors import StorageCorrupt
from raftkit_core.storage.interface import LogBatch, RaftLogStorage
from raftkit_core.testing.conformance.crash_states import CrashStates
from raftkit_core.testing.conformance.log_case import (
    LogStorageCase,
    Opener,
    context,
    entries,
    identity,
    log_id,
    opened,
    vote,
    write,
)
from raftkit_core.testing.conformance.log_crashes import Log
from raftkit_core.testing.conformance.mishaps import loss_behind_a_copy
from raftkit_core.testing.power import files_in, put_back

HARMED_FILES_MAX = 8
BATCHES = (
    LogBatch(vote(1), entries=entries(1, 0, 4, b"first" * 4000)),
    LogBatch(vote(2), truncate_since=3, entries=entries(2, 3, 6, b"second" * 100)),
    LogBatch(purge_upto=log_id(1, 0), entries=entries(2, 6, 9), committed=log_id(2, 5)),
)


async def _no_pause() -> None:
    await asyncio.sleep(0)


async def _fill(storage: RaftLogStorage) -> Log:
    for batch in BATCHES:
        await write(storage, batch)
    return await Log.of(storage)


async def _found_by_open(opener: Opener) -> Log:
    storage = opener()
    try:
        assert await storage.open(context()) == identity(), "the identity is lost"
        return await Log.of(storage)
    finally:
        await storage.close()


def _flip(share: float, path: Path) -> None:
    """Flip a bit at ``share`` of the used part of a file, in place."""
    with path.open("r+b") as file:
        content = file.read()
        if used := len(content.rstrip(b"\0")):
            position = file.seek(int((used - 1) * share))
            file.write(bytes([content[position] ^ 1]))


def _delete(path: Path) -> None:
    try:
        path.unlink()
    except PermissionError:
        if os.name != "nt":  # Windows deletes no open file, so there a store cannot lose it
            raise


_HARMS: dict[str, Callable[[Path], None]] = {
    "a bit at the start of": partial(_flip, 0.0),
    "a bit in the middle of": partial(_flip, 0.5),
    "a bit at the end of": partial(_flip, 1.0),
    "the loss of": _delete,
}


class LogRepairCases(LogStorageCase):
    """Cases for the clause L14. Each is skipped for a storage that lacks its method."""

    async def test_l14_the_listed_files_exist_in_the_local_folder(self) -> None:
        async with opened(self.opener()) as storage:
            for batch in (LogBatch(), *BATCHES, LogBatch(purge_upto=log_id(2, 8))):
                await write(storage, batch)
                for path in storage.local_files():
                    assert storage.local_folder() in path.parents, f"{path} is not in local_folder()"
                    assert path.exists(), f"{path} is listed, but does not exist"
            if not storage.local_files():
                pytest.skip("this storage has no local_files")

    async def test_l14_a_copy_in_the_place_of_a_file_is_noticed_or_loses_no_write(self) -> None:
        async def write_next(storage: RaftLogStorage) -> None:
            await write(storage, (await Log.of(storage)).next_batch())

        loss = await loss_behind_a_copy(partial(opened, self.opener()), write_next, Log.of)
        assert loss is None, loss

    async def test_l14_intact_files_pass_the_check_while_the_log_is_written_and_purged(self) -> None:
        opener = self.opener()
        async with opened(opener) as storage:
            log = await _fill(storage)

            async def pause() -> None:
                nonlocal log
                batch = log.next_batch()
                await write(storage, batch)
                log = log.during(batch)[-1]

            if not await storage.check_files(pause):
                pytest.skip("this storage has no check_files")
            assert await Log.of(storage) == log
        assert await _found_by_open(opener) == log

    async def test_l14_a_store_that_passes_the_check_opens_again(self) -> None:
        opener = self.opener()
        async with opened(opener) as storage:
            await _fill(storage)
            if not await storage.check_files(_no_pause):
                pytest.skip("this storage has no check_files")
        for what, harm in self._each_harm():
            async with opened(opener) as storage:
                log = await Log.of(storage)
                harm()
                try:
                    await storage.check_files(_no_pause)
                    await Log.of(storage)
                except StorageCorrupt:
                    await storage.read_state()  # the handle is still usable
                    continue
                left = files_in(self.folder)
            await self._assert_opens(opener, left, log, f"check_files has passed after {what}")

    async def test_l14_after_a_rewrite_and_a_purge_no_damaged_file_is_needed(self) -> None:
        opener = self.opener()
        async with opened(opener) as storage:
            log = await _fill(storage)
            if not await storage.rewrite_files():
                pytest.skip("this storage has no rewrite_files")
            assert await Log.of(storage) == log
            await write(storage, LogBatch(entries=entries(2, 9, 12)))
        batch = LogBatch(purge_upto=log_id(2, 11), entries=entries(2, 12, 14))
        for what, harm in self._each_harm():
            async with opened(opener) as storage:
                log = (await Log.of(storage)).during(batch)[-1]
                harm()
                await storage.rewrite_files()
                await write(storage, batch)
                await storage.check_files(_no_pause)
                left = files_in(self.folder)
            await self._assert_opens(opener, left, log, f"rewrite_files has returned after {what}")

    async def test_l14_a_crash_during_a_rewrite_loses_nothing(self) -> None:
        opener = self.opener()
        async with opened(opener) as storage:
            if not await storage.rewrite_files():
                pytest.skip("this storage has no rewrite_files")
            log = await _fill(storage)
        with self._watched_files() as files:
            crashes = CrashStates(files)
            async with opened(opener) as storage:
                await crashes.during(0, storage.rewrite_files)

        async def check(number: int, has_returned: bool) -> None:
            assert await _found_by_open(opener) == log

        await crashes.check_each(check)

    def _each_harm(self) -> Iterator[tuple[str, Callable[[], None]]]:
        """Yield ways to damage one file of the store, which must be closed. Before each, the files are as at first."""
        intact = files_in(self.folder)
        paths = [path for path, data in intact.items() if data][:HARMED_FILES_MAX]
        if not paths:
            pytest.skip("only for storages with files in the case's folder")
        for path in paths:
            for what, harm in _HARMS.items():
                put_back(self.folder, intact)
                yield f"{what} {path.name}", partial(_if_it_exists, harm, path)

    async def _assert_opens(self, opener: Opener, left: dict[Path, bytes | None], log: Log, when: str) -> None:
        """Assert that the files that were ``left`` hold ``log``. They are taken before ``close``, which may repair."""
        put_back(self.folder, left)
        try:
            assert await _found_by_open(opener) == log, "the store holds something else"
        except (AssertionError, StorageCorrupt) as error:
            raise AssertionError(f"{when}, but then: {error}") from error


def _if_it_exists(harm: Callable[[Path], None], path: Path) -> None:
    """``open`` may have deleted the file."""
    if path.exists():
        harm(path)
