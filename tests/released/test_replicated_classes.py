"""Replicated classes beside 0.1.13, whose rules hold until the system machine reaches level 4."""

import asyncio
import json
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import clean_commands
import pytest
from kitchen import Kitchen
from lending import Lending, NoCopyLeft
from mixed_cluster import TODAY, Release, lead, start, started
from waiting import eventually

from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing.conformance.machine_case import meta_at, stream
from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]

HERE = Path(__file__).parent


@pytest.mark.virtual_time
async def test_random_logs_replay_as_in_0_1_13_and_all_its_snapshots_open(python_0_1_13, caplog):
    from core.replicated.random_programs import random_class

    def replayed(python):
        environment = {"PYTHONPATH": str(HERE.parent), "PYTHONHASHSEED": "1"}
        return json.loads(clean_commands.run(python, "replay_programs.py", cwd=HERE, seconds=120, **environment))

    opened = 0
    for seed, (old, new) in enumerate(zip(replayed(python_0_1_13), replayed(TODAY), strict=True)):
        if old is None:
            continue
        snapshot = old.pop("snapshot", None)
        new.pop("snapshot", None)  # the order of a set may differ
        assert new == old, f"seed {seed}"
        if snapshot is not None:
            machine = machine_type(random_class(Random(seed))[0])()
            await machine.restore(meta_at(30), stream([bytes.fromhex(snapshot)]))
            assert await machine.enter_level() == await machine.enter_level(), f"seed {seed}"
            assert not machine.has_other_hash, f"seed {seed}"
            opened += 1
    assert opened > 300
    assert "does not fit its type" in caplog.text, "0.1.13 cannot read some of them"


async def test_a_class_is_upgraded_node_by_node_under_writes(python_0_1_13, tmp_path):
    old, new = (Release(python, "import:lending:Lending") for python in (python_0_1_13, TODAY))
    lent, is_done = [], False

    async def lend(lending):
        for number in count():
            assert await lending.buy(f"book {number}") == 1, "lost, or applied twice"
            lent.append((await lending.lend(f"book {number}", f"reader {number % 7}")).index)
            with pytest.raises(NoCopyLeft):
                await lending.lend(f"book {number}", "too late")
            if is_done:
                return
            await asyncio.sleep(0.05)

    async def go_on(level=0):
        goal = len(lent) + 40

        async def is_there():
            assert not writing.done(), writing.exception()
            statuses = (await cluster.statuses()).values()
            assert not any(each.diverged for each in statuses)
            return len(lent) >= goal and sum(each.levels["system/1"].level >= level for each in statuses) == 3

        async with asyncio.timeout(120):
            while not await is_there():  # noqa: ASYNC110 - other processes
                await asyncio.sleep(0.3)

    with started(tmp_path, *[old] * 3) as cluster:
        await eventually(cluster.leader)
        async with Client(cluster.addresses, timeout=60) as client, client.open_session() as session:
            writing = asyncio.ensure_future(lend(Lending(session, timeout=60)))
            for node in cluster.nodes.values():
                await go_on()
                await node.stop()
                start(cluster, node.id, new)
                await lead(cluster, node.id)
            await go_on(level=4)
            cluster.kill("n1")
            cluster.start("n1")
            await go_on(level=4)
            is_done = True
            await writing
            _, _, loans, readers, *_ = json.loads(await Lending(client).everything())
        assert [loan["index"] for loan in loans] == lent
        assert "too late" not in readers
        assert not (await cluster.agreed()).diverged


async def test_timers_are_refused_alike_beside_0_1_13_and_fire_after_the_upgrade(python_0_1_13, tmp_path):
    old, new = Release(python_0_1_13, "import:kitchen:Kitchen"), Release(TODAY, "import:hasty:Kitchen")
    with started(tmp_path, new, old, old) as cluster:
        await eventually(cluster.leader)
        async with Client(cluster.addresses, timeout=60) as client, Client([cluster.addresses[0]], timeout=60) as at_n1:
            kitchen = Kitchen(client, timeout=60)
            await lead(cluster, "n2")
            with pytest.raises(AttributeError):
                await kitchen.boil(1)
            await Kitchen(at_n1).now()  # an older leader gives the committed time
            await lead(cluster, "n1")
            with pytest.raises(CommandRejected, match="needs level 4"):
                await Kitchen(at_n1).boil(1)
            before_ms = await Kitchen(at_n1).now()
            await Kitchen(at_n1).now().until(lambda now_ms: now_ms > before_ms + 500, timeout=60)
            await cluster.agreed()
            for node_id in ("n2", "n3"):
                await cluster.nodes[node_id].stop()
                start(cluster, node_id, new)
                await lead(cluster, node_id)
            async with asyncio.timeout(120):
                while True:
                    with suppress(CommandRejected):
                        assert await kitchen.boil(200) == 1, "the refused commands changed nothing"
                        break
                    await asyncio.sleep(1)
            assert await kitchen.boiled().until(timeout=60) == 1
        assert not (await cluster.agreed()).diverged
