"""State machine cases for what reads the state: digests (M7), queries (M8) and large snapshots (M3, M4)."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import pairwise
from typing import Any

import pytest

from raftkit_core.errors import StorageCorrupt
from raftkit_core.state_machine.capture import capture
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.testing.conformance.kit import settled
from raftkit_core.testing.conformance.machine_case import (
    CHUNK_BYTES_MAX,
    StateMachineCase,
    answers,
    apply,
    apply_all,
    batch_of,
    batches_of,
    chunks_of,
    fingerprint,
    meta_at,
    snapshot_of,
    stream,
)

MANY_COMMANDS = 9000
"""So many commands should make more rows than a machine reads or writes at once."""


async def _digest(machine: RaftStateMachine) -> str:
    """Return the machine's digest. Skips the case if it has none."""
    digest = await settled(machine.digest())
    if digest is None:
        pytest.skip("this machine has no digest")
    return digest


async def _take_digest(machine: RaftStateMachine, method: str) -> Any:
    """Ask for a digest as the node does. Returns the digest, or an awaitable of it."""
    taken = getattr(machine, method)()
    if inspect.iscoroutinefunction(machine.digest) or inspect.iscoroutinefunction(machine.digest_in_steps):
        return await settled(taken)  # the node applies nothing meanwhile
    return taken


class MachineReadCases(StateMachineCase):
    """Cases for digests, queries, and snapshots of several chunks."""

    # --- M7: digests --------------------------------------------------------------------------------------------------

    async def test_m7_the_digest_changes_whenever_the_state_does(self) -> None:
        async with self.opened(self.opener()) as machine:
            seen = [(await _digest(machine), await snapshot_of(machine))]
            for index, commands in enumerate([[], *([each] for each in self.commands(30))], 1):
                await apply(machine, batch_of(index, commands))
                seen.append((await _digest(machine), await snapshot_of(machine)))
        changes = [(old[0] != new[0], old[1] != new[1]) for old, new in pairwise(seen)]
        if changes[0][1]:  # these snapshots differ even for equal states, like copies of a database's file
            assert any(digest for digest, _ in changes), "the digest ignores the data"
        else:
            missed = [number for number, (digest, snapshot) in enumerate(changes[1:]) if snapshot and not digest]
            assert not missed, f"commands(30)[{missed[0]}] changes the snapshot, but not the digest"

    async def _check_digests_differ(self, base: Sequence[Any], variants: Sequence[Sequence[Any]]) -> None:
        """Apply each variant to the state after ``base``. Equal digests must then come with equal snapshots."""
        async with self.opened(self.opener()) as machine:
            await _digest(machine)
            await apply_all(machine, batches_of(base, 1000))
            chunks = await chunks_of(machine)
            seen = dict[str, tuple[int, bytes]]()
            for number, commands in enumerate([variants[0], variants[0], *variants], -2):
                await machine.restore_all(meta_at(MANY_COMMANDS), stream(chunks), {})
                await apply(machine, batch_of(MANY_COMMANDS + 1, commands))
                snapshot = sha256(await snapshot_of(machine)).digest()
                other, expected = seen.setdefault(await _digest(machine), (number, snapshot))
                if snapshot != expected and number <= 0:
                    pytest.skip("the snapshots of this machine differ even for equal states")
                assert snapshot == expected, f"the variants {max(other, 0)} and {number} differ, but not their digests"

    @pytest.mark.process  # no process, but too slow for every run
    async def test_m7_the_digest_covers_the_last_of_thousands_of_rows(self) -> None:
        commands = self.commands(MANY_COMMANDS + 60)
        await self._check_digests_differ(commands[:MANY_COMMANDS], [[each] for each in commands[MANY_COMMANDS:]])

    @pytest.mark.process  # no process, but too slow for every run
    async def test_m7_the_digest_covers_the_last_of_several_megabytes(self) -> None:
        large = self.large_commands()
        await self._check_digests_differ([], [large[:count] for count in range(len(large), 0, -1)][:10])

    @pytest.mark.parametrize("method", ["digest", "digest_in_steps"])
    async def test_m7_a_digest_is_of_the_moment_of_the_call(self, method: str) -> None:
        commands = self.commands(40)
        async with self.opened(self.opener()) as machine:
            await apply(machine, batch_of(1, commands[:20]))
            expected = await _digest(machine)
            taken = await _take_digest(machine, method)
            await apply(machine, batch_of(21, commands[20:]))
            assert await settled(taken) == expected

    # --- M8: queries --------------------------------------------------------------------------------------------------

    async def test_m8_answers_follow_batches_and_restores_and_change_nothing(self) -> None:
        queries = self.queries()
        commands = self.commands(40)
        async with self.opened(self.opener()) as asked, self.opened(self.opener()) as other:
            await answers(asked, queries)  # fills any cache
            for machine in (asked, other):
                await apply(machine, batch_of(1, commands[:20]))
            chunks, untouched = await chunks_of(other), await fingerprint(other)
            expected = await answers(other, queries)
            assert await answers(asked, queries) == expected
            assert await fingerprint(asked) == untouched
            await apply(asked, batch_of(21, commands[20:]))
            await answers(asked, queries)
            await asked.restore_all(meta_at(20), stream(chunks), {})
            assert await answers(asked, queries) == expected

    async def test_m8_a_snapshot_that_is_being_read_does_not_make_answers_old(self) -> None:
        queries = self.queries()
        batch = batch_of(1, self.commands(20))
        async with self.opened(self.opener()) as machine, self.opened(self.opener()) as other:
            view = await capture(machine)
            for each in (machine, other):
                await apply(each, batch)
            assert await answers(machine, queries) == await answers(other, queries)
            async for _ in view:
                pass

    async def test_m8_a_query_does_not_see_an_unfinished_restore(self) -> None:
        queries = self.queries()
        commands = self.commands(60)
        asked: list[asyncio.Task[list[Any]]] = []
        async with self.opened(self.opener()) as machine, self.opened(self.opener()) as source:
            await apply(machine, batch_of(1, commands[:20]))
            await apply(source, batch_of(1, commands))
            expected = await answers(machine, queries)
            whole = await snapshot_of(source)

            async def interrupted() -> AsyncIterator[bytes]:
                for chunk in (whole[:-1], whole[-1:]):
                    yield chunk
                    asked.append(asyncio.ensure_future(answers(machine, queries)))
                    await asyncio.wait(asked, timeout=0.1)  # a query may also wait for the end of the restore
                raise StorageCorrupt("the checksum does not fit")

            with pytest.raises(StorageCorrupt):
                await machine.restore_all(meta_at(60), interrupted(), {})
            assert await asyncio.gather(*asked) == [expected, expected]

    async def test_m8_a_query_does_not_see_half_a_batch(self) -> None:
        queries = self.queries()
        commands = self.commands(300)
        async with self.opened(self.opener()) as machine:
            before = await answers(machine, queries)
            seen: list[list[Any]] = []
            applying = asyncio.ensure_future(apply(machine, batch_of(1, commands)))
            while not applying.done() and len(seen) < 200:
                await asyncio.sleep(0.001)
                seen.append(await answers(machine, queries))
            await applying
            after = await answers(machine, queries)
        assert all(answer in (before[at], after[at]) for each in seen for at, answer in enumerate(each))
        async with self.opened(self.opener()) as other:
            await apply(other, batch_of(1, commands))
            assert after == await answers(other, queries), "an answer from before the batch is kept"

    # --- M3, M4: a state of several chunks ----------------------------------------------------------------------------

    async def test_m3_a_large_state_comes_in_chunks_of_one_moment_and_is_restored_whole(self) -> None:
        large = self.large_commands()
        more = self.commands(20)
        async with self.opened(self.opener()) as machine, self.opened(self.opener()) as other:
            await apply(machine, batch_of(1, large))
            expected, view = await fingerprint(machine), await capture(machine)
            chunks = [await anext(view)]
            await apply(machine, batch_of(len(large) + 1, [*more, *large[::-1]]))
            chunks += [chunk async for chunk in view]
            assert max(map(len, chunks)) <= CHUNK_BYTES_MAX
            await apply(other, batch_of(1, more))
            before = await fingerprint(other)
            with pytest.raises(StorageCorrupt):
                await other.restore_all(meta_at(900), stream(chunks, StorageCorrupt("the checksum does not fit")), {})
            is_unchanged = await fingerprint(other) == before
            assert is_unchanged, "M4: a restore that fails after its last chunk has changed the state"
            await other.restore_all(meta_at(900), stream(chunks), {})
            is_equal = await fingerprint(other) == expected
            assert is_equal, "the snapshot is not the state at the call"

    @pytest.mark.process  # no process, but too slow for every run
    async def test_m4_thousands_of_rows_are_replaced_all_or_not_at_all(self) -> None:
        commands, count = self.commands(3 * MANY_COMMANDS), 3 * MANY_COMMANDS
        async with self.opened(self.opener()) as machine, self.opened(self.opener()) as other:
            empty, nothing = await fingerprint(other), await chunks_of(other)
            await apply_all(machine, batches_of(commands, 1000))
            chunks = await chunks_of(machine)
            with pytest.raises(StorageCorrupt):
                await other.restore_all(meta_at(count), stream(chunks, StorageCorrupt("the checksum does not fit")), {})
            assert await fingerprint(other) == empty
            await other.restore_all(meta_at(count), stream(chunks), {})
            again = batches_of(commands[::33], 50, start=count + 1)
            is_equal = await apply_all(other, again) == await apply_all(machine, again)
            assert is_equal, "the restored machine gives other results"
            await machine.restore_all(meta_at(2 * count), stream(nothing), {})
            is_empty = await fingerprint(machine) == empty
            assert is_empty, "rows of the state before the restore are left"

    @pytest.mark.process  # no process, but too slow for every run
    async def test_m3_views_of_thousands_of_rows_outlive_every_row(self) -> None:
        """So does a digest (M7). A batch changes some rows, and then a restore removes them all."""
        commands = self.commands(3 * MANY_COMMANDS)
        with suppress(pytest.skip.Exception):
            commands += self.large_commands()
        async with self.opened(self.opener()) as machine:
            nothing = await chunks_of(machine)
            await apply_all(machine, batches_of(commands, 1000))
            expected, digest = await snapshot_of(machine), await settled(machine.digest())
            unread, begun, taken = await capture(machine), await capture(machine), await _take_digest(machine, "digest")
            first = await anext(begun)
            await apply(machine, batch_of(len(commands) + 1, commands[:-8:33]))
            await machine.restore_all(meta_at(2 * len(commands)), stream(nothing), {})
            assert await settled(taken) == digest, "M7: the digest is not that of the moment of the call"
            for start, view in ((b"", unread), (first, begun)):
                await self._check_same_state(start + b"".join([chunk async for chunk in view]), expected)

    @pytest.mark.process  # no process, but too slow for every run
    async def test_m3_a_snapshot_of_thousands_of_rows_gives_the_answers_of_its_moment(self) -> None:
        queries = self.queries()
        commands = self.commands(MANY_COMMANDS)
        async with self.opened(self.opener()) as machine, self.opened(self.opener()) as other:
            await apply_all(machine, batches_of(commands, 1000))
            expected, view = await answers(machine, queries), await capture(machine)
            chunks = [await anext(view)]
            await apply_all(machine, batches_of(commands[::11], 50, start=MANY_COMMANDS + 1))
            await other.restore_all(meta_at(MANY_COMMANDS), stream(chunks + [chunk async for chunk in view]), {})
            is_equal = await answers(other, queries) == expected
            assert is_equal, "the restored machine gives other answers"

    async def test_the_measured_size_follows_the_state(self) -> None:
        """The quota ``max_state_bytes`` depends on it."""
        async with self.opened(self.opener()) as machine:
            if (empty := await machine.measure_state_bytes()) is None:
                pytest.skip("this machine does not measure its state")
            chunks = await chunks_of(machine)
            await apply(machine, batch_of(1, self.large_commands()))
            large = await machine.measure_state_bytes() or 0
            assert large > empty
            await machine.restore_all(meta_at(900), stream(chunks), {})
            assert (await machine.measure_state_bytes() or 0) < large
