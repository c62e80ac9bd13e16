"""A leader's job runs on exactly one node, and a service sees its state and its operations whole."""

import asyncio
from dataclasses import make_dataclass
from typing import TypedDict

import msgspec
import pytest
from leader_jobs import JobLog

from raftkit_core import Config, Replicated, command, query
from raftkit_core.errors import BadRequest, Stopped, TransferFailed
from raftkit_core.testing import Simulation
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Count(Replicated, name="count/1", run_on="leader"):
    value: int

    @command
    def add(self) -> None:
        self.value += 1

    @query
    def get(self) -> int:
        return self.value


@pytest.mark.parametrize("is_behind", [False, True])
async def test_the_job_and_the_block_return_after_a_failed_transfer(is_behind):
    jobs = JobLog()
    async with Simulation(1, 3, machine=Count, services=[jobs.service]) as sim:
        await sim.run_for(1)
        sim.crash("n3")
        if is_behind:
            await Count(sim).add()
        with pytest.raises(TransferFailed):
            await sim.raft("n1").transfer_leader("n3")
        async with sim.raft("n1").leadership(timeout=2) as term:
            await sim.run_for(1)
            assert term.term == (1 if is_behind else 2)
        jobs.check("n1")
        assert jobs.begun[-1].token == term.token


async def test_the_job_of_a_leader_that_is_cut_off_ends_before_the_next_begins():
    jobs = JobLog()
    async with Simulation(1, 3, services=[jobs.service]) as sim:
        await sim.run_for(1)
        sim.isolate("n1")
        await sim.run_for(3)
        jobs.check(await sim.leader())
        assert [each.is_valid for each in jobs.begun] == [False, True]


@pytest.mark.parametrize("fails", [False, True])
async def test_a_stopped_node_ends_its_job_at_once_and_gives_no_leadership(fails):
    jobs = JobLog()
    async with memory_cluster(1, services=[jobs.service]) as cluster:
        raft = await cluster.leader()
        await asyncio.sleep(0.1)
        jobs.check("n1")
        raft.fail(OSError("broken")) if fails else await raft.shutdown()
        with pytest.raises(Stopped):
            async with raft.leadership():
                pytest.fail("entered")
        await asyncio.sleep(0.001)
        assert not jobs.running


async def test_a_service_on_a_follower_calls_its_class_and_is_woken_by_a_snapshot():
    hosts, woken = [], []
    config = Config(max_in_snapshot_log_to_keep=0, purge_batch_size=1)
    async with Simulation(1, 3, machine=Count, services=[hosts.append], config=config) as sim:
        await sim.run_for(1)
        sim.isolate("n3")
        await Count(hosts[1]).add()
        assert await Count(hosts[1]).get() == 1
        sim.raft("n1").trigger().snapshot()
        await sim.run_for(5)
        with hosts[2].on_applied(woken.append):
            sim.heal()
            await sim.eventually(lambda: woken, "the callback")
        assert (woken, await Count(hosts[2], consistency="stale").get()) == ([()], 1)


def release(shape, is_new):
    """An operation's type, and a function that makes one. The new release adds ``dry``, and a default for ``count``."""
    fields = [("count", int, 1), ("dry", bool, False)] if is_new else [("count", int)]
    if shape in ("plain", "array"):
        kind = msgspec.defstruct("Purge", fields, tag="test/purge", array_like=shape == "array")
        return kind, kind
    if shape == "dataclass":
        inner = make_dataclass("Item", fields)
    else:
        inner = TypedDict("inner", {each[0]: each[1] for each in fields}, total=False)
    kind = msgspec.defstruct("Purge", [("items", dict[str, list[tuple[inner | None]]])], tag="test/purge")
    return kind, lambda **values: kind({"a": [(None,), (inner(**values),)]})


@pytest.mark.parametrize("shape", ["plain", "array", "dataclass", "typed dict"])
async def test_an_older_leader_refuses_a_field_that_it_lacks_only_if_that_is_set(shape):
    (old, make_old), (new, make), received = release(shape, False), release(shape, True), []

    def service(host):
        async def purge(operation, timeout):
            await host.leadership(timeout)
            received.append(operation)

        host.handle(old if host.node_id == "n1" else new, purge, None)

    async with Simulation(1, 2, services=[service]) as sim:
        await sim.raft("n2").call(make(count=1))
        await sim.raft("n2").call(make(count=2))
        with pytest.raises(BadRequest, match="n1 does not know the field") as refused:
            await sim.raft("n2").call(make(count=3, dry=True))
        assert (received, refused.value.outcome) == ([make_old(count=1), make_old(count=2)], "not_applied")
