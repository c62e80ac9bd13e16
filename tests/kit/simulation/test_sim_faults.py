"""Simulated faults have the documented effect."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import LogReversion, RaftError, StorageCorrupt, StorageError, WaitTimeout
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing import InvariantBroken, Simulation
from raftkit_core.testing.conformance.log_case import context, entries, identity, vote
from raftkit_core.testing.simulation.sim_disk import SimDisk, SimLogStorage
from raftkit_core.types.kv import Get
from selftest.nodes.durable_machines import DurableKv

pytestmark = pytest.mark.virtual_time


async def opened(disk: SimDisk) -> SimLogStorage:
    storage = SimLogStorage(disk)
    if await storage.open(context()) is None:
        await storage.save_identity(identity())
    return storage


async def crashed_in_a_write(*, atomic: bool) -> set[tuple[int, int]]:
    """Crash a disk during a write with 60 seeds. Return each (term of the vote, log length) that was left."""
    found = set()
    for number in range(60):
        disk = SimDisk("n1", Simulation(seed=number).stream("disk"))
        storage = await opened(disk)
        disk.at_once, disk.latency, disk.atomic = 0.0, (0.1, 0.1), atomic
        pending = asyncio.ensure_future(_awaited(storage, LogBatch(vote=vote(2), entries=entries(2, 0, 3))))
        await asyncio.sleep(0.05)
        disk.crash()
        with pytest.raises(StorageError):
            await pending
        with pytest.raises(StorageError):
            storage.write(LogBatch(vote=vote(9)))  # handles from before the crash cannot write
        found.add((disk.held_vote.term, len(disk.entries)))
    return found


async def _awaited(storage: SimLogStorage, batch: LogBatch) -> None:
    pending = storage.write(batch)
    assert pending is not None
    await pending


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_crash_keeps_any_prefix_of_a_write_or_all_or_nothing() -> None:
    assert await crashed_in_a_write(atomic=False) == {(0, 0), (2, 0), (2, 1), (2, 2), (2, 3)}
    assert await crashed_in_a_write(atomic=True) == {(0, 0), (2, 3)}


@pytest.mark.slow
async def test_a_leader_with_a_hung_disk_is_replaced() -> None:
    async with Simulation(seed=1, nodes=3) as sim:
        first = await sim.settle()
        sim.disk(first).hung = True
        write = asyncio.ensure_future(sim.client().put("a", "1", node=first, timeout=1.0))
        await sim.run_for(5)
        assert isinstance((await asyncio.gather(write, return_exceptions=True))[0], RaftError)
        assert await sim.leader() != first, "storage_stall_timeout_ms"
        sim.disk(first).hung = False
        await sim.settle()
        sim.check()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["full", "failing"])
async def test_a_failed_write_ends_the_node_and_nobody_else(fault: str) -> None:
    async with Simulation(seed=2, nodes=3) as sim:
        leader = await sim.settle()
        if fault == "full":
            sim.disk(leader).full = True
        else:
            sim.disk(leader).failing = 1.0
        with pytest.raises(RaftError):
            await sim.client().put("a", "1", node=leader)
        assert leader not in sim.running
        other = await sim.leader()
        await sim.client().put("a", "2", node=other)
        await sim.settle()
        assert await sim.client().get("a", node=leader) == b"2"
        sim.check()


async def test_a_damaged_entry_is_detected_when_read_and_never_applied() -> None:
    async with Simulation(seed=3, nodes=3) as sim:
        leader = await sim.settle()
        await sim.client().put("a", "1", node=leader)
        victim = next(node for node in sim.ids if node != leader)
        await sim.settle()
        sim.crash(victim)
        sim.disk(victim).rotten[2] = None
        with pytest.raises(StorageCorrupt, match=r"entry T1-n\d\.2"):
            await sim.restart(victim)
        sim.disk(victim).rotten.clear()
        sim.disk(victim).rotten_vote = True
        with pytest.raises(StorageCorrupt, match="the vote"):
            await sim.restart(victim)
        sim.check()


@pytest.mark.slow
@pytest.mark.claim("fault-D7", "fault-D8", "fault-D9")
async def test_a_node_with_a_flipped_bit_on_disk_refuses_to_start_or_has_all_its_data() -> None:
    async with Simulation(seed=11, nodes=3, machine_on=DurableKv) as sim:
        leader = await sim.settle()
        node = next(node for node in sim.ids if node != leader)
        await sim.client().put("a", "1", node=leader)
        await sim.settle()
        sim.raft(node).trigger().snapshot()
        await sim.eventually(lambda: sim.disk(node).snapshot, "a snapshot")
        sim.raft(node).trigger().purge_log(1)
        await sim.eventually(lambda: sim.disk(node).last_purged, "a purge")
        await sim.client().put("a", "2", node=leader)
        await sim.settle()
        sim.crash(node)
        sim.disk(node).kept = ("later", b"the beginning of a snapshot")
        image = sim.disk(node).image()
        refused, started = set(), set()
        for number in range(60):
            sim.disk(node).put_back(image)
            kind = sim.damage(node, Random(number))
            try:
                raft = await sim.restart(node)
            except StorageCorrupt:
                refused.add(kind)
            else:
                started.add(kind)
                assert raft.metrics().value.last_log_index == image["entries"][-1].index
                assert sim.disk(node).vote == image["vote"]
                found = await raft.read(Get("a"), ReadPolicy.STALE)
                assert found.value == b"2"
                sim.crash(node)
        assert refused == {"identity", "vote", "committed", "purge", "entry", "machine", "snapshot"}
        assert started - {"entry"} == {"received"}, "not everything is read at a start"
        sim.check()


async def test_a_stale_disk_is_detected_and_retired() -> None:
    async with Simulation(seed=4, nodes=3) as sim:
        leader = await sim.settle()
        victim = next(node for node in sim.ids if node != leader)
        image = sim.disk(victim).image()
        for number in range(5):
            await sim.client().put("a", str(number), node=leader)
        await sim.settle()
        sim.crash(victim)
        sim.disk(victim).put_back(image)
        raft = await sim.restart(victim)
        await sim.eventually(lambda: raft.fatal, "the leader to tell it")
        assert isinstance(raft.fatal, LogReversion)
        assert sim.disk(victim).identity is not None
        assert sim.disk(victim).identity.retired  # type: ignore[union-attr]


@pytest.mark.slow
@pytest.mark.thorough
async def test_held_responses_arrive_late_and_change_nothing() -> None:
    async with Simulation(seed=5, nodes=3) as sim:
        first = await sim.settle()
        for node in sim.ids:
            if node != first:
                sim.hold(node, first)
        with pytest.raises(RaftError):
            await sim.client().put("a", "1", node=first, timeout=1.0)
        await sim.run_for(6)
        await sim.leader()
        sim.heal()
        await sim.settle()
        sim.check()


@pytest.mark.slow
@pytest.mark.thorough
async def test_damaged_frames_end_connections_and_change_nothing() -> None:
    async with Simulation(seed=6, nodes=3) as sim:
        await sim.settle()
        sim.hub.weather.corrupt = 0.1
        sim.hub.weather.duplicate = sim.hub.weather.reorder = 0.2
        for number in range(60):
            try:
                await sim.client().put("a", str(number), timeout=1.0)
            except RaftError:
                continue
        await sim.settle()
        sim.check()
        assert sim.trace.coverage["net.corrupt_found_by_codec"] > 0
        assert sim.trace.coverage["net.duplicate"] > 0


@pytest.mark.slow
async def test_a_paused_node_keeps_its_timers_and_its_clock_goes_on() -> None:
    async with Simulation(seed=7, nodes=3) as sim:
        leader = await sim.settle()
        follower = next(node for node in sim.ids if node != leader)
        sim.pause(follower)
        before = sim.hub.counts.copy()
        await sim.run_for(3)
        sim.resume(follower)
        await sim.run_for(1)
        assert await sim.leader() == leader
        assert sim.raft(leader).metrics().value.current_term == 1, "its timers fired once, and it had heard the leader"
        assert sim.hub.counts["vote"] == before["vote"]


@pytest.mark.slow
async def test_a_session_writes_once_despite_lost_responses_and_duplicate_requests() -> None:
    async with Simulation(seed=10, nodes=3) as sim:
        await sim.settle()
        sim.hub.weather.answer_loss, sim.hub.weather.duplicate = 0.2, 0.2
        client = sim.client("c1")
        for number in range(20):
            with suppress(RaftError):
                await client.put_once("a", str(number), timeout=0.5)
        await sim.settle()
        assert sim.trace.coverage["session.retried"] > 0
        assert sim.trace.coverage["session.ok"] > 10
        sim.check()


class FlushesLater(SimLogStorage):
    """Log storage that reports writes as durable too early."""

    def write(self, batch: LogBatch) -> None:  # type: ignore[override]
        pending = super().write(batch)
        if pending is not None:
            asyncio.ensure_future(pending).add_done_callback(lambda done: done.cancelled() or done.exception())


async def test_storage_that_reports_writes_too_early_is_a_violation() -> None:
    def slow(sim: Simulation) -> None:
        for disk in sim.disks.values():
            disk.at_once, disk.latency = 0.0, (0.01, 0.02)

    async with Simulation(seed=8, nodes=3, storage=FlushesLater, faults=slow) as sim:
        with pytest.raises(InvariantBroken, match=r"S15|S16"):
            await sim.run_for(3)
        with pytest.raises(InvariantBroken):
            sim.check()


async def test_a_wait_timeout_describes_the_cluster() -> None:
    async with Simulation(seed=9, nodes=3) as sim:
        await sim.leader()
        for node in sim.ids[:2]:
            sim.crash(node)
        await sim.run_for(2)
        with pytest.raises(WaitTimeout, match="n1 is down; n2 is down; n3"):
            await sim.leader(timeout=1)


@pytest.mark.slow
async def test_writes_succeed_when_frames_arrive_in_bursts() -> None:
    async with Simulation(seed=8, nodes=3) as sim:
        leader = await sim.settle()
        other = next(node for node in sim.ids if node != leader)  # a follower, which forwards each write in one frame
        sim.hub.weather.bursts = 0.5
        await asyncio.gather(*(sim.client(f"c{n}").put(f"k{n}", "v", node=other) for n in range(40)))
        for n in range(40):
            assert await sim.client().get(f"k{n}") == b"v"
        assert sim.trace.coverage["net.burst"]
        sim.check()


@pytest.mark.slow
async def test_a_cancelled_start_leaves_the_node_down() -> None:
    async with Simulation(seed=9, nodes=3) as sim:
        leader = await sim.settle()
        node = next(node for node in sim.ids if node != leader)
        await sim.client().put("a", "1", node=leader)
        sim.crash(node)
        sim.disk(node).at_once, sim.disk(node).latency = 0.0, (1.0, 1.0)
        sim.disk(node).identity = None  # so that the start has something to write
        start = asyncio.ensure_future(sim.restart(node))
        await asyncio.sleep(0.5)
        start.cancel()
        with pytest.raises(asyncio.CancelledError):
            await start
        assert node not in sim.processes
        assert node not in sim.running
