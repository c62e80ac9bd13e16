"""Entries are applied in steps that are bounded by time, and a command that is slow by itself is named."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import pydantic
import pytest
from misuse import block

from raftkit_core import Replicated, command
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.replicated.machine import machine_type
from raftkit_core.runtime.stalls import StallDetector
from raftkit_core.runtime.state_machine_worker import APPLY_BATCH_SECONDS, APPLY_ENTRIES
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.virtual_time


class Orders(Replicated, name="orders/1", run_on="all"):
    count: int = 0

    @command
    def place(self, seconds: float) -> int:
        block(seconds)
        self.count += 1
        return self.count

    @command
    def schedule(self, durations: list[float]) -> None:
        for seconds in durations:
            self.after(ms=1).place(seconds)


class Numbers(SimpleStateMachine):
    state_type = Any
    command_type = float

    def __init__(self):
        self.seen = []

    def apply(self, command):
        block(command)
        self.seen.append((self.log_index, self.time_ms))
        return len(self.seen)

    def get_state(self):
        return self.seen

    def set_state(self, state):
        self.seen = state


def note_batches(raft):
    """Return a list that gets the virtual seconds and the number of commands of each batch of ``raft``."""
    worker, batches, now = raft._core.worker, [], asyncio.get_running_loop().time
    start_batch = worker._start_batch

    def timed(entries):
        began = now()
        batch, results = start_batch(entries)
        batches.append((now() - began, len(batch.entries)))
        return batch, results

    worker._start_batch = timed
    return batches


@pytest.mark.slow
@pytest.mark.parametrize("in_session", [False, True])
async def test_slow_commands_behind_quick_ones_end_their_batch_in_time(in_session) -> None:
    async with memory_cluster(3, machine=Numbers) as cluster:
        leader = await cluster.leader()
        writer = await leader.open_session(ttl=60) if in_session else leader
        write = writer.write if in_session else writer.client_write
        batches = [note_batches(cluster.raft(name)) for name in ("n1", "n2", "n3")]
        durations = [0.0] * 100 + [0.002] * 100 + [0.0] * 100
        answers = await asyncio.gather(*(write(seconds, timeout=60) for seconds in durations))
        assert [answer.data for answer in answers] == list(range(1, 301))
        await asyncio.sleep(1)
        for of_node in batches:
            assert sum(count for _, count in of_node) == 300
            assert max(seconds for seconds, _ in of_node) < APPLY_BATCH_SECONDS + 0.0021
        workers = [cluster.raft(name)._core.worker for name in ("n1", "n2", "n3")]
        assert len({(*each.machine.seen, each.system.outcome_hash, each.system.time_ms) for each in workers}) == 1


async def test_slow_timers_behind_quick_ones_end_their_batch_in_time() -> None:
    async with memory_cluster(1, machine=Orders) as cluster:
        raft = cluster.raft("n1")
        batches = note_batches(raft)
        await Orders(raft).schedule([0.0] * 300 + [0.02] * 50)
        await asyncio.sleep(10)
        assert await Orders(raft).place(0.0) == 351
        assert max(seconds for seconds, _ in batches) < APPLY_BATCH_SECONDS + 0.021


async def test_batches_of_a_machine_that_takes_whole_batches_follow_its_speed() -> None:
    class Slow(KvStateMachine):
        seconds = 0.002

        def apply(self, batch):
            block(self.seconds * len(batch.entries))
            return super().apply(batch)

    async with memory_cluster(1, machine=Slow) as cluster:
        raft = cluster.raft("n1")
        await raft.client_write(Put("k", b""))
        batches = note_batches(raft)
        await asyncio.gather(*(raft.client_write(Put("k", b""), timeout=60) for _ in range(100)))
        assert max(seconds for seconds, _ in batches) < APPLY_BATCH_SECONDS + 0.001
        Slow.seconds = 0
        await asyncio.gather(*(raft.client_write(Put("k", b"")) for _ in range(3000)))
        assert max(count for _, count in batches) == APPLY_ENTRIES


class Row(pydantic.BaseModel):
    id: int


class Loader(Replicated, name="loader/1", run_on="all"):
    @command
    def load(self, rows: list[Row]) -> None:
        block(0.3)


async def test_a_slow_command_is_named_also_if_its_call_takes_several_steps() -> None:
    async with memory_cluster(1, machine=Loader) as cluster:
        raft = await cluster.leader()
        await Loader(raft).load([Row(id=number) for number in range(300)])
        assert raft._core.worker._stalls.figures.slow_commands == {"load": 1}


async def test_a_slow_command_or_timer_is_named_in_the_log_and_counted(caplog) -> None:
    async with memory_cluster(1, machine=Orders) as cluster:
        raft = cluster.raft("n1")
        orders = Orders(raft)
        with caplog.at_level(logging.WARNING, "raftkit.runtime"):
            await asyncio.gather(orders.schedule([]), orders.place(0.3), orders.schedule([0.4]))
            await asyncio.sleep(5)
        (warning,) = [text for text in caplog.messages if "blocked" in text]
        assert "entries to Orders blocked the event loop for 300 ms with the command place of entry " in warning
        assert raft._core.worker._stalls.figures.slow_commands == {"place": 2}


def test_the_log_names_only_methods_that_a_class_has(caplog) -> None:
    machine = machine_type(Orders)()
    stalls = StallDetector("n1")
    stalls.now = lambda: 0.4
    stalls.ran(machine, "restore_all", 0.0)
    stalls.unfinished(machine, "digest", 2.0)
    stalls.blocking_query(machine, "snapshot", 0.4)  # a query of the user's with that name
    assert [text.split(": ")[1] for text in caplog.messages] == [
        "loading the state of Orders blocked the event loop for 400 ms",
        "hashing the state of Orders has not finished for 2.0 s",
        "Orders.snapshot blocked the event loop for 400 ms",
    ]
    assert "freeze_gc" in caplog.messages[0]
