"""How long a node waits for a Redis that is away, with the default timeouts and in virtual time. ``--seeds 0:100`` runs
more sequences of outages."""

import asyncio
import functools
from contextlib import AsyncExitStack
from random import Random

import pytest
from in_folders import InFolders, damage_events
from seeding import seeds
from simulated_machine import simulated_machine

from raftkit_core.errors import StorageError, StorageLocked
from raftkit_core.storage.interface import LogBatch
from redis_storage.conftest import Store
from redis_storage.redis_front import PORT, Front
from redis_storage.test_redis_faults import IDENTITY, entries

pytestmark = pytest.mark.slow

TIMEOUT = "timeout_ms=5s"


@pytest.fixture
def run(start_redis):
    """Run ``scenario(front)`` on a simulated machine."""
    server = start_redis()

    async def behind_a_front(scenario):
        async with Front(server) as front:
            await scenario(front)

    def run(scenario, seed=0):
        with simulated_machine(seed) as runner:
            runner.run(behind_a_front(scenario))

    return run


@pytest.fixture
def store(tmp_path):
    return Store(PORT, tmp_path)


def phases_of(text):
    return [(state, float(seconds)) for state, _, seconds in (each.rpartition(" ") for each in text.split(", "))]


async def during(front, phases, call):
    """Return the second at which ``call()`` has failed; None if it has succeeded."""
    now = asyncio.get_running_loop().time
    outage = asyncio.ensure_future(front.go_through(*phases))
    await asyncio.sleep(0.01)
    began = now()
    try:
        await call()
    except StorageError:
        return round(now() - began)
    finally:
        await outage
    return None


OUTAGES = {
    "down 4.5": None,
    "down 6": 5,
    "hanging up 6": 5,
    "silent 4, down 2": None,
    "silent 7, down 2": None,
    "silent 4, down 6": 9,
    "silent 7, down 20": None,
    "silent 4, down 4, silent 4, down 4": None,
    "silent 30, down 2, loading 30": None,
    "loading 34": None,
    "loading 37": 35,
    "silent 34": None,
    "silent 60": 35,
}


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("call", ["write", "read", "start"])
@pytest.mark.thorough(unless=r"-start-silent 34$")
def test_one_rule_says_when_a_call_gives_up(run, store, call, outage):
    fails_at = 0 if call == "start" and outage.startswith(("down", "hanging")) else OUTAGES[outage]

    async def scenario(front):
        async with AsyncExitStack() as stack:
            act = functools.partial(stack.enter_async_context, store.opened(TIMEOUT))
            if call != "start":
                log = await act()
                act = log.read_state if call == "read" else lambda: log.write(LogBatch(entries=entries(0, 1)))
            assert await during(front, phases_of(outage), act) == fails_at

    run(scenario)


def test_reads_that_queue_for_a_server_that_is_down_share_one_wait(run, store):
    async def scenario(front):
        async def read_often():
            raise (await asyncio.gather(*(log.read_state() for _ in range(5)), return_exceptions=True))[-1]

        async with store.opened(TIMEOUT) as log:
            assert await during(front, [("down", 30)], read_often) == 5

    run(scenario)


def test_a_start_does_not_wait_longer_for_a_host_that_accepts_no_connection(run, store):
    async def scenario(front):
        asyncio.get_running_loop().network.powered_off.add("localhost")
        assert await during(front, [], lambda: store.make(TIMEOUT).open(store.context())) == 5

    run(scenario)


def test_a_late_renewal_does_not_fence_off_the_next_connection(run, store):
    async def scenario(front):
        async with store.opened(TIMEOUT) as log:
            await front.go_through(("down", 1))
            front.delays["renew"] = (8, 0)
            for index in range(2):
                await log.write(LogBatch(entries=entries(index, index + 1)))
                await asyncio.sleep(10)
            assert await log.read(0, 2, 100) == entries(0, 2)

    run(scenario)


@pytest.mark.parametrize("delay", [(8, 0), (0, 8)], ids=["request", "reply"])
def test_a_start_survives_a_late_claim(run, store, delay):
    async def scenario(front):
        front.delays["claim"] = delay
        async with store.opened(TIMEOUT) as log:
            await asyncio.sleep(10)
            await log.save_identity(IDENTITY)
            assert (await log.info()).details["epoch"] == "1"

    run(scenario)


@pytest.mark.parametrize("script", ["renew", "write"])
def test_a_second_process_fences_off_a_node_whose_request_is_late(run, store, script):
    async def scenario(front):
        async with store.opened(TIMEOUT) as first:
            await front.go_through(("down", 1))
            front.delays[script] = (8, 0)
            writing = asyncio.ensure_future(first.write(LogBatch(entries=entries(0, 5))))
            await asyncio.sleep(1)
            store.data_dir = None
            with pytest.raises(StorageLocked, match="is held by"):
                await store.make(TIMEOUT).open(store.context())
            async with store.opened(TIMEOUT, "takeover=true") as second:
                with pytest.raises(StorageLocked, match="was taken over"):
                    await writing
                await asyncio.sleep(10)
                await second.write(LogBatch(entries=entries(0, 1)))
                assert await second.read(0, 5, 100) == entries(0, 1)

    run(scenario)


async def test_a_start_waits_for_client_pause(start_redis, tmp_path):
    server = start_redis()
    server.command("CLIENT", "PAUSE", 1000)
    async with Store(server.port, tmp_path).opened("timeout_ms=400ms") as log:
        await log.save_identity(IDENTITY)


def random_outage(random):
    """At most 20 seconds, which leaves time for two delays. It begins with a server that is there."""
    phases = [("silent", random.uniform(1, 8))] if random.random() < 0.7 else [("loading", random.uniform(0.1, 2))]
    for _ in range(random.randrange(3)):
        phases.append((random.choice(["down", "hanging up"]), random.uniform(0.1, 4.5)))
        phases.append((random.choice(["silent", "loading"]), random.uniform(1, 1.5)))
    return phases[: random.randint(1, len(phases))]


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.thorough
def test_a_node_makes_each_write_once_through_pauses_restarts_and_delays(run, tmp_path, seed):
    random = Random(seed)
    place = f"127.0.0.1:{PORT}"
    adapters = {"storage": f"redis://{place}", "state_machine": f"redis-kv://{place}"}
    settings = {"storage_stall_timeout_ms": 300_000}

    async def scenario(front):
        async def count_up():
            nonlocal count
            if not cluster.rafts:
                await cluster.start("n1")
            for _ in range(3):
                count += 1
                assert await cluster.rafts["n1"].kv_increment("count", timeout=300) == count

        count = 0
        async with InFolders(tmp_path, 1, settings=settings, **adapters) as cluster:
            await cluster.start("n1")
            await cluster.initialize()
            for _ in range(6):
                late = ["renew", "renew", "write", "kv-apply", "kv-cells"]
                if random.random() < 0.3:
                    await cluster.stop("n1")
                    late = ["claim", "kv-claim", "peek", "state", "kv-note-sizes", "renew"]
                for name in random.sample(late, random.randrange(3)):
                    seconds = random.uniform(1, 15)
                    front.delays[name] = random.choice([(seconds, 0), (0, seconds)])
                assert await during(front, random_outage(random), count_up) is None
                front.delays.clear()
                await asyncio.sleep(15)  # the late requests arrive
                await count_up()
                assert not damage_events(cluster.rafts["n1"])

    run(scenario, seed)
