"""A leader transfers its leadership if its disk is much slower than the others', and for no other slowness."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from waiting import eventually

from raftkit_core import Config
from raftkit_core.errors import RaftError
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.health import leader_faults
from raftkit_core.testing import Simulation

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

FAST = (0.002, 0.008)
SLOW = (1.0, 1.0)


@asynccontextmanager
async def led_by_n1(nodes=3, priority=1):
    async with Simulation(seed=1, nodes=nodes, config=Config(heartbeat_interval_ms=250)) as sim:
        for node in sim.ids:
            sim.disk(node).at_once = 0.0
            sim.disk(node).latency = FAST
        await sim.raft(await sim.leader()).transfer_leader("n1")
        await sim.raft("n1").admin.set_priority("n1", priority)
        await write_for(sim, 20)
        yield sim


async def write_for(sim, seconds, pause=0.5):
    end = sim.now + seconds
    while sim.now < end:
        with suppress(RaftError):
            await sim.raft("n2").kv_put("key", b"")
        await asyncio.sleep(pause)


def term(sim):
    return sim.raft("n2").metrics().value.current_term


@pytest.mark.parametrize(("nodes", "also_slow"), [(3, ()), (5, ("n3",))])
@pytest.mark.thorough
async def test_a_leader_with_a_slow_disk_transfers_to_a_fast_voter(nodes, also_slow, caplog):
    async with led_by_n1(nodes) as sim:
        for node in ("n1", *also_slow):
            sim.disk(node).latency = SLOW
        await write_for(sim, 30)
        began = sim.now
        await sim.raft("n2").kv_put("key", b"")
        assert sim.now - began < 0.1
        assert "n1 has given up its leadership: its disk needs " in caplog.text


@pytest.mark.parametrize("pause", [0.5, 20])
@pytest.mark.thorough
async def test_a_preferred_node_stays_away_while_its_disk_is_slow_and_returns_afterwards(pause):
    async with led_by_n1(priority=5) as sim:
        before = term(sim)
        sim.disk("n1").latency = SLOW
        await write_for(sim, 200 + 20 * pause, pause)
        assert term(sim) == before + 1
        assert NodeAccess(sim.raft("n1")).vitals().has_given_way
        sim.disk("n1").latency = FAST
        await write_for(sim, 20 + 6 * pause, pause)
        assert sim.leader_now() == "n1"


@pytest.mark.thorough
async def test_a_preferred_node_returns_in_a_cluster_without_writes():
    async with led_by_n1(priority=5) as sim:
        sim.disk("n1").latency = SLOW
        await write_for(sim, 30)
        assert sim.leader_now() != "n1"
        sim.disk("n1").latency = FAST
        await sim.run_for(320)
        assert sim.leader_now() == "n1"


@pytest.mark.parametrize("slow", [("n1", "n2", "n3"), ("n1", "n3")])
@pytest.mark.thorough
async def test_a_leader_stays_if_every_quorum_has_a_slow_disk(slow):
    async with led_by_n1() as sim:
        before = term(sim)
        for node in slow:
            sim.disk(node).latency = SLOW
        await write_for(sim, 90)
        assert term(sim) == before


@pytest.mark.thorough
async def test_a_few_slow_syncs_depose_nobody():
    async with led_by_n1() as sim:
        before = term(sim)
        sim.disk("n1").latency = (1.8, 1.8)
        await write_for(sim, 10)
        sim.disk("n1").latency = FAST
        await write_for(sim, 30)
        assert term(sim) == before


@pytest.mark.thorough
async def test_syncs_that_a_snapshot_slows_down_depose_nobody(monkeypatch):
    async with led_by_n1() as sim:
        before = term(sim)
        builder = sim.raft("n1")._core.worker.builder
        write = builder._write

        async def write_slowly(*arguments):
            sim.disk("n1").latency = SLOW
            await asyncio.sleep(60)
            sim.disk("n1").latency = FAST
            return await write(*arguments)

        monkeypatch.setattr(builder, "_write", write_slowly)
        sim.raft("n1").trigger().snapshot()
        await write_for(sim, 80)
        assert builder.published is not None
        assert term(sim) == before


@pytest.mark.faults
@pytest.mark.parametrize("latencies", [[(0.002, 1.5)], [FAST, SLOW]], ids=["evenly", "now-fast-now-slow"])
async def test_an_hour_with_disks_that_jitter_alike_has_no_transfer(latencies):
    async with led_by_n1() as sim:
        before = term(sim)
        chance = sim.stream("jitter")
        end = sim.now + 3600
        while sim.now < end:
            for node in sim.ids:
                sim.disk(node).latency = chance.choice(latencies)
            await write_for(sim, 1)
        assert term(sim) == before


@pytest.mark.parametrize("busy", ["disk", "machine"])
@pytest.mark.thorough(unless="disk")
async def test_a_pause_of_the_process_is_not_blamed_on_its_disk_or_its_state_machine(busy, caplog):
    async with led_by_n1(priority=5) as sim:
        sim.processes["n1"].machine.apply_seconds = 0.1
        write = asyncio.create_task(sim.raft("n1").kv_put("key", b""))
        await asyncio.sleep(0.001 if busy == "disk" else 0.05)
        sim.pause("n1")
        await asyncio.sleep(3)
        sim.resume("n1")
        await asyncio.gather(write, return_exceptions=True)
        await eventually(lambda: sim.leader_now() != "n1")
        await eventually(lambda: sim.leader_now() == "n1", 15)
        assert [each for each in caplog.messages if "a pause of the process" not in each] == []
        assert "a pause of the process" in caplog.text


@pytest.mark.thorough
async def test_a_probation_grows_while_faults_repeat_and_is_forgiven_later(monkeypatch):
    monkeypatch.setattr(leader_faults, "PROBATION_SECONDS", 15)
    monkeypatch.setattr(leader_faults, "PROBATION_HALF_LIFE_SECONDS", 60)

    async def probation_seconds():
        await eventually(lambda: sim.leader_now() == "n1", 20)
        sim.disk("n1").latency = (3, 3)
        await write_for(sim, 1)
        sim.disk("n1").latency = FAST
        await eventually(lambda: NodeAccess(sim.raft("n1")).vitals().has_given_way, 10)
        began = sim.now
        await eventually(lambda: not NodeAccess(sim.raft("n1")).vitals().has_given_way, 100)
        return sim.now - began

    async with led_by_n1(priority=5) as sim:
        await sim.run_for(1)
        assert await probation_seconds() == pytest.approx(15, abs=2)
        assert 50 < await probation_seconds() < 60
        await sim.run_for(180)
        assert 23 < await probation_seconds() < 30
