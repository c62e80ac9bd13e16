"""Cases for clause M6: levels 3 and 4 of ``kv/1``. They are skipped for other machines, and for lower levels."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import pytest

from raftkit_core.errors import LeaseNotFound
from raftkit_core.kv.changes import BatchChanges, record_after
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.state_machine.capture import capture
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.testing.conformance.kit import same_bytes
from raftkit_core.testing.conformance.kv_commands import RandomKv
from raftkit_core.testing.conformance.machine_case import (
    MadeBatch,
    Opener,
    StateMachineCase,
    apply,
    apply_all,
    batch_of,
    batches_of,
    chunks_of,
    comparable,
    fingerprint,
    meta_at,
    stream,
)
from raftkit_core.types.keys import (
    KV_LEVELS_4,
    KV_LEVELS_5,
    RECORDS_LEVEL,
    Compare,
    DeleteRange,
    GetLease,
    Grant,
    If,
    KeyChange,
    KeyRange,
    KeyRecord,
    ListLeases,
    PutRecord,
    Range,
    RangeResult,
    Revoke,
)
from raftkit_core.types.kv import KV_MACHINE, Delete, ListKeys, Put

MANY_KEYS = 2500
"""More keys than a machine is likely to read at once."""
ID_BASE = 2**53 - 2**20 - 1
"""Gives lease ids with 16 significant digits."""


class KvMachineCases(StateMachineCase):
    """Cases for machines that name level 3 of ``kv/1`` in ``new_in``."""

    @asynccontextmanager
    async def at_level_3(self, opener: Opener | None = None) -> AsyncIterator[RaftStateMachine]:
        """Open a machine in a cluster at level 3. Skips the case if the machine does not support that level."""
        async with self.opened(opener or self.opener()) as machine:
            if machine.name != KV_MACHINE or RECORDS_LEVEL not in machine.new_in:
                pytest.skip(f"this machine does not claim level {RECORDS_LEVEL} of {KV_MACHINE}")
            machine.cluster_level = RECORDS_LEVEL
            yield machine

    async def test_m6_versions_are_counted_from_level_3_on(self) -> None:
        async with self.at_level_3() as machine:
            machine.cluster_level = 2
            await apply(machine, batch_of(1, [Put("a", b"1"), Put("a", b"2"), Put("b", b"3"), Put("c", b"4")]))
            machine.cluster_level = RECORDS_LEVEL
            await apply(machine, batch_of(5, [Put("a", b"5"), Put("a", b"6"), Delete("c"), Put("c", b"8")]))
            records = KeyRecord("a", b"6", 6, 2, 3), KeyRecord("b", b"3", 3, 3), KeyRecord("c", b"8", 8, 8)
            assert await ask(machine, Range()) == RangeResult(8, records, count=3)

    async def test_m6_a_lease_ends_with_exactly_the_keys_that_it_has_then(self) -> None:
        async with self.at_level_3() as machine:
            attached = [PutRecord(key, b"v", lease=1) for key in "abcd"]
            await apply(machine, batch_of(1, [Grant(5000), Grant(5000), *attached]))
            await apply(machine, batch_of(7, [Put("a", b"free"), PutRecord("b", b"v", lease=2), Delete("c")]))
            assert (await ask(machine, GetLease(1, keys=True))).keys == ("d",)
            _, revoked, late = await apply(machine, batch_of(10, [Put("c", b"v"), Revoke(1), attached[0]]))
            assert revoked.deleted == 1
            assert isinstance(late, LeaseNotFound)
            found = await ask(machine, Range())
            assert [(record.key, record.lease) for record in found.records] == [("a", 0), ("b", 2), ("c", 0)]
            assert [lease.id for lease in await ask(machine, ListLeases())] == [2]

    async def test_m6_a_refused_operation_undoes_its_whole_if(self) -> None:
        async with self.at_level_3() as machine:
            await apply(machine, batch_of(1, [Put("a", b"1")]))
            before = await fingerprint(machine)
            steps = (DeleteRange("a"), Put("b", b"2"), PutRecord("c", b"3", lease=77))
            [result] = await apply(machine, batch_of(2, [If([Compare("a", "version", "==", 1)], steps)]))
            assert isinstance(result, LeaseNotFound)
            assert await fingerprint(machine) == before

    async def test_m6_random_commands_and_queries_give_what_the_memory_machine_gives(self) -> None:
        async with self.at_level_3() as machine:
            await compare_with_memory([machine], seed=1, batches=40)

    async def test_m6_long_ranges_and_many_leases_are_read_whole(self) -> None:
        puts = [PutRecord(f"k{number:04}", b"v", lease=1) for number in range(MANY_KEYS)]
        large = [PutRecord(f"large{number}", bytes([number]) * 700_000, lease=2) for number in range(8)]
        commands = [*[Grant(5000)] * (MANY_KEYS // 2), *puts, *large]
        queries = [Range(), Range(descending=True, limit=3), ListKeys(limit=2 * MANY_KEYS), ListLeases(0, MANY_KEYS)]
        deletions = [DeleteRange(KeyRange(b"k1000", b"k2200")), Revoke(1), Revoke(2)]
        reference = KvStateMachine()
        reference.cluster_level = RECORDS_LEVEL
        async with self.at_level_3() as machine:
            for batch in [*batches_of(commands, 2000), *batches_of(deletions, 1, start=len(commands) + 1)]:
                assert await apply_all(machine, [batch]) == await apply_all(reference, [batch])
                for query in [*queries, GetLease(1, keys=True)]:
                    is_equal = await ask(machine, query) == await ask(reference, query)
                    assert is_equal, query
                assert same_bytes(b"".join(await chunks_of(machine)), b"".join(await chunks_of(reference)))

    async def test_m6_a_range_shows_the_state_at_its_revision_while_batches_are_applied(self) -> None:
        """Each entry moves the first key to the end, so any mixture of two states has a wrong key or count."""

        def move(index: int) -> If:
            return If(then=[Delete(f"k{index - MANY_KEYS:06}"), Put(f"k{index:06}", b"v")])

        async with self.at_level_3() as machine:
            await apply(machine, batch_of(1, [Put(f"k{index:06}", b"v") for index in range(1, MANY_KEYS + 1)]))
            reads: list[Awaitable[Any]] = []
            for index in range(MANY_KEYS + 1, MANY_KEYS + 13):
                reads.append(asyncio.ensure_future(ask(machine, Range(keys_only=True))))
                await apply(machine, batch_of(index, [move(index)]))
                await asyncio.sleep(0)
            for found in await asyncio.gather(*reads):
                expected = range(found.revision - MANY_KEYS + 1, found.revision + 1)
                is_equal = [record.revision for record in found.records] == list(expected)
                assert (is_equal, found.count) == (True, MANY_KEYS)

    async def test_m6_leases_and_versions_survive_a_restart(self) -> None:
        opener = self.opener()
        async with self.at_level_3(opener) as machine:
            if not machine.durable:
                pytest.skip("this machine is not durable")
            await apply(machine, batch_of(1, [Grant(5000), Put("a", b"1"), PutRecord("a", b"2", lease=1)]))
            before = await fingerprint(machine)
        async with self.opened(opener) as machine:  # as backups do: nothing tells the machine the level
            assert await fingerprint(machine) == before
        async with self.at_level_3(opener) as machine:
            assert (await ask(machine, Range())).records == (KeyRecord("a", b"2", 3, 2, 2, 1),)
            [revoked] = await apply(machine, batch_of(4, [Revoke(1)]))
            assert revoked.deleted == 1


async def ask(machine: RaftStateMachine, query: Any) -> Any:
    """Return the answer to ``query``, which a machine may give at once or as an awaitable."""
    found = machine.query_in_steps(query)
    return await found if isinstance(found, Awaitable) else found


async def compare_with_memory(machines: Sequence[RaftStateMachine], *, seed: int, batches: int) -> None:
    """Send random batches to the empty ``machines`` while the level rises from 1 to their highest, and now and
    then restore one from the snapshot of another. Assert that results, changes, answers, snapshots and digests are
    those of the memory machine, which gets the same commands one by one."""
    chance = Random(seed)
    made = RandomKv(seed)
    reference = KvStateMachine()
    has_level_4 = all(each.new_in in (KV_LEVELS_4, KV_LEVELS_5) for each in machines)
    for each in reference, *machines:
        each.cluster_id_base = ID_BASE
    for number in range(batches):
        level = min(1 + number // 2, RECORDS_LEVEL)
        start = made.index + 1
        if has_level_4 and number >= batches // 2:
            level = min(max(each.new_in) for each in machines)
            made.id_base = ID_BASE
        commands = [made.command(level) for _ in range(chance.choice((1, 3, 30)))]
        queries = [made.query() for _ in range(4)]
        reference.cluster_level = level
        before = b"".join(await chunks_of(reference))
        expected: list[tuple[Any, Sequence[KeyChange]]] = []
        for batch in batches_of(commands, 1, start=start):
            expected += await _outcomes(reference, batch)
        for machine in machines:
            where = f"{type(machine).__name__}, seed {seed}, from index {start}"
            machine.cluster_level = level
            view = await capture(machine)
            assert await _outcomes(machine, batch_of(start, commands)) == expected, where
            assert b"".join([chunk async for chunk in view]) == before, where
            if chance.random() < 0.1:
                source = chance.choice([reference, *machines[: machines.index(machine) + 1]])
                await machine.restore_all(meta_at(made.index), stream(await chunks_of(source)), {})
            for query in queries:
                assert await ask(machine, query) == await ask(reference, query), f"{where}: {query}"
            assert await fingerprint(machine) == await fingerprint(reference), where


async def _outcomes(machine: RaftStateMachine, batch: MadeBatch) -> list[tuple[Any, Sequence[KeyChange]]]:
    """Apply ``batch``. Returns the result of each entry, and the changes that watches would report for it."""
    results = await apply(machine, batch)
    effects: BatchChanges | None = getattr(results, "effects", None)
    assert effects is not None, "M6: apply must return the results of apply_entries as they are"
    outcomes: list[tuple[Any, Sequence[KeyChange]]] = []
    for entry, result, effect in zip(batch.entries, results, effects.by_entry, strict=True):
        if not isinstance(effect, tuple):
            put, index = entry.command, entry.log_id.index
            record = record_after(put.key, put.value, index, effect, effects.level)
            effect = (KeyChange(put.key, index, record, effect),)
        outcomes.append((comparable(result), effect))
    return outcomes
