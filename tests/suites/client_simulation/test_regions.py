"""Nodes and clients with TLS over long or narrow links. Computing takes no time, so durations count round trips."""

import asyncio
import itertools
import os
import re
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
import trustme
from simulated_machine import simulated_machine

from raftkit_cli.remote.doctor import examine_links
from raftkit_core import Config, Node, open_raft
from raftkit_core.admin.collect import collect_status
from raftkit_core.errors import LeaseNotFound, RaftError, StorageError
from raftkit_core.testing.simulation.sim_disk import SimDisk, SimLogStorage, SimSnapshotStorage
from raftkit_core.testing.virtual_time import OWNER
from raftkit_core.types.security import Security
from raftkit_http import Client
from raftkit_http.client import links
from raftkit_http.client.transport import DataPath
from suites.client_simulation.cluster import spawn

pytestmark = pytest.mark.slow

NODES = ("n1", "n2", "n3")
SLOW_LINKS = {
    "heartbeat_interval_ms": 500,
    "leader_lease_ms": 2500,
    "election_timeout_min_ms": 2500,
    "election_timeout_max_ms": 5000,
}
PERFORMANCE = Path(__file__).parents[3] / "docs/reference/performance.md"


class Regions:
    """Three nodes, of which n1 leads."""

    def __init__(self, folder, seed, settings):
        self.loop = asyncio.get_running_loop()
        self.network = self.loop.network
        self.network.latency = (0.0001, 0.0001)
        self.folder, self.random, self.config = folder, Random(seed), Config(**settings)
        self.authority = trustme.CA()
        self.authority.cert_pem.write_to_path(folder / "ca.pem")
        self.urls = {name: f"https://{self.network.ip_of(name)}:7401" for name in NODES}
        self.disks = {name: SimDisk(name) for name in NODES}
        self.rafts = {}

    async def start(self, name):
        file, disk = self.folder / f"{name}.pem", self.disks[name]
        self.authority.issue_cert(name, self.network.ip_of(name)).private_key_and_cert_chain_pem.write_to_path(file)
        file.chmod(0o600)

        async def run():
            return await open_raft(
                name,
                network=self.urls[name],
                storage=SimLogStorage(disk),
                snapshots=SimSnapshotStorage(disk),
                config=self.config,
                security=Security(ca=self.folder / "ca.pem", cert=file, key=file),
                entropy=Random(self.random.random()),
            )

        self.rafts[name] = await spawn(name, run())

    async def stop(self, name):
        await spawn(name, self.rafts.pop(name).shutdown())

    def client(self, host, *names, **options):
        OWNER.set(f"{host}#client")
        return Client([self.urls[name] for name in names], ca=self.folder / "ca.pem", **options)

    async def timed(self, call):
        began = self.loop.time()
        await call
        return self.loop.time() - began


@pytest.fixture
def far(tmp_path):
    def far(main, round_trip, seed=1, **settings):
        async def run():
            world = Regions(tmp_path, seed, settings)
            for one, other in itertools.combinations(NODES, 2):
                world.network.separate([one], [other], round_trip)
            try:
                for name in NODES:
                    await world.start(name)
                await spawn("n1", world.rafts["n1"].initialize({name: Node(url) for name, url in world.urls.items()}))
                await asyncio.sleep(15)
                assert await spawn("n1", world.rafts["n1"].admin.transfer_leader("n1")) == "n1"
                return await main(world)
            finally:
                world.network.cuts.clear()  # a real kernel would give up on unsent data; this one never does
                await asyncio.gather(*map(world.stop, list(world.rafts)))
                await asyncio.sleep(40)  # TLS connections take a round trip to close, or a timeout

        with simulated_machine(seed) as runner:
            return runner.run(run())

    return far


async def first_write(client):
    async with asyncio.timeout(120):
        while True:
            with suppress(RaftError):
                return await client.kv_put("key", b"")


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(1, 21))
@pytest.mark.parametrize(("round_trip", "settings", "seconds"), [(0.3, {}, 20), (1.5, SLOW_LINKS, 100)])
def test_the_survivors_elect_a_leader_at_the_longest_allowed_round_trip(far, round_trip, settings, seconds, seed):
    async def main(world):
        for one, other in itertools.combinations(NODES, 2):
            world.network.separate([one], [other], round_trip)
        async with world.client("n2", "n2", discover=False, timeout=seconds / 4) as client:
            await asyncio.sleep(70)
            await client.kv_put("key", b"")
            assert world.rafts["n1"].is_leader
            world.network.partition(["n1"], ["n2", "n3"])
            return await world.timed(first_write(client))

    assert far(main, 0.3, seed, **settings) < seconds


def test_a_write_does_not_wait_for_the_whole_dial_to_a_leader_that_hangs(far):
    async def main(world):
        world.loop.freeze("n1")
        seconds = await world.timed(spawn("n2", world.rafts["n2"].kv_put("key", b"")))
        world.loop.thaw("n1")
        return seconds

    assert far(main, 0) < 2.2


@pytest.mark.parametrize(
    ("between_followers", "text"),
    [(0.29, "at most 290 ms"), (0.4, "between n2 and n3 takes 400 ms"), (100, "n3 cannot connect to n2")],
)
@pytest.mark.thorough
def test_the_doctor_looks_at_the_link_between_followers(far, between_followers, text):
    async def main(world):
        world.network.separate(["n2"], ["n3"], between_followers)
        async with world.client("n1", "n1") as client:
            return await examine_links(client, await collect_status(client, per_node_s=2))

    [finding] = far(main, 0.1)
    assert text in finding.message
    assert ("election_timeout_min_ms" in (finding.hint or "")) == (between_followers > 0.3)


@pytest.mark.thorough
def test_the_doctor_names_a_voter_whose_links_it_could_not_measure(far):
    async def main(world):
        await world.stop("n3")
        async with world.client("n1", "n1") as client:
            return await examine_links(client, await collect_status(client, per_node_s=2))

    assert [each.message[:17] for each in far(main, 0.1) if each.level == "warning"] == ["no answer from n3"]


async def longest_write_during(world, host, operation):
    async with world.client(host, host, discover=False) as client:
        await client.kv_put("key", b"")
        running, times = spawn("n1", operation), []
        while not running.done() or len(times) < 20:
            times.append(await world.timed(client.kv_put("key", b"")))
        await running
        return max(times)


@pytest.mark.parametrize(("host", "stops"), [("n1", False), ("n2", False), ("n3", False), ("n2", True), ("n3", True)])
@pytest.mark.thorough
def test_the_first_transfer_delays_a_write_by_five_round_trips_at_most(far, host, stops):
    async def main(world):
        operation = world.stop("n1") if stops else world.rafts["n1"].admin.transfer_leader("n2")
        return await longest_write_during(world, host, operation)

    assert far(main, 0.1, **SLOW_LINKS) / 0.1 < 2 + 5


@pytest.mark.parametrize(("column", "host"), [(0, "n1"), (1, "n3")])
@pytest.mark.thorough
def test_the_round_trips_of_the_manual(far, column, host):
    async def main(world):
        async with world.client(host, host, *NODES) as client:
            calls = {
                "a write": lambda: client.kv_put("key", b""),
                "1,000 concurrent small writes": lambda: asyncio.gather(
                    *(client.kv_put(f"{n}", b"") for n in range(1000))
                ),
                "a linearizable read": lambda: client.kv_get("key"),
                "a `lease` read": lambda: client.kv_get("key", consistency="lease"),
                "a `stale` read": lambda: client.kv_get("key", consistency="stale"),
            }
            found = {}
            for name, call in calls.items():
                for _ in range(3 if "1,000" in name else 12):
                    await call()
                await asyncio.sleep(0.5 if "1,000" in name else 15)
                found[name] = round(await world.timed(call()) / 0.1)
            return found

    rows = re.findall(
        r"^\| (.+) \| (\d) \| (\d) \|$", PERFORMANCE.read_text().partition("## Across regions")[2], re.MULTILINE
    )
    assert far(main, 0.1, **SLOW_LINKS) == {name: int(trips[column]) for name, *trips in rows}


@pytest.mark.parametrize("discover", [True, False])
@pytest.mark.parametrize(("round_trip", "wanted"), [(0.1, "n3"), (0.002, "n1")])
@pytest.mark.thorough
def test_a_client_returns_to_its_first_node_only_if_that_is_clearly_nearer(far, round_trip, wanted, discover):
    async def main(world):
        async def node_after(writes):
            for _ in range(writes):
                await client.kv_put("key", b"")
                await asyncio.sleep(1)
            return (await client.status()).id

        async with world.client("n3", "n3", "n1", "n2", discover=discover) as client:
            assert await node_after(12) == wanted
            await world.stop("n3")
            assert await node_after(40) == "n1"
            await world.start("n3")
            assert await node_after(40) == wanted

    far(main, round_trip, **SLOW_LINKS)


@pytest.mark.thorough
def test_a_client_does_not_return_to_a_near_node_that_is_not_ready(far):
    async def main(world):
        async with world.client("n3", "n3", "n1", "n2") as client:
            await world.stop("n3")
            await client.kv_put("key", b"")
            await world.start("n3")
            world.rafts["n3"]._services.member._repair.found("state machine", StorageError("a flipped bit"))
            for _ in range(60):
                await client.kv_put("key", b"")
                await asyncio.sleep(1)
                assert (await client.status()).id == "n1"

    far(main, 0.1, **SLOW_LINKS)


@pytest.mark.parametrize("nodes", [NODES, ["n1"]], ids=["three endpoints", "one"])
@pytest.mark.parametrize("call", ["list", "get", "gets", "get over a WebSocket", "write in a frame", "write by POST"])
@pytest.mark.thorough
def test_a_transfer_that_needs_most_of_the_timeout_is_made_once(far, call, nodes, monkeypatch):
    size = 200_000 if "frame" in call else 900_000
    if "WebSocket" in call:
        monkeypatch.setattr(links, "DIRECT_HEADERS", {"Connection": "Upgrade", "Raftkit-Frames": "0"})

    async def staggered(client, number):
        await asyncio.sleep(number / 1000)
        assert await client.kv_get("small")

    async def main(world):
        value = os.urandom(size)
        async with world.client("app", *nodes, discover=False) as client, client.open_session(ttl=60) as session:
            await client.kv_put("large", value)
            await client.kv_put("small", value[: size // 30])
            for ends in (NODES, ["app"]), (["app"], NODES):
                world.network.narrow(*ends, size / (2.8 if call == "list" else 3.7))
            others = world.network.routes["app", "n2"]
            if call == "list":
                assert (await client.kv_list("large"))[0].value == value
            elif call == "gets":
                await asyncio.gather(*(staggered(client, number) for number in range(30)))
            elif call.startswith("get"):
                assert (await client.kv_get("large")).value == value
            else:
                await session.kv_put("large", value)
            assert world.network.routes["app", "n2"] == others

    far(main, 0)


@pytest.mark.parametrize("call", ["kv_list", "kv_get"])
@pytest.mark.thorough
def test_a_download_that_stops_is_given_up_after_its_share(far, call):
    async def main(world):
        async with world.client("app", *NODES) as client:
            await client.kv_put("large", bytes(900_000))
            world.network.narrow(["n1"], ["app"], 200_000)
            world.loop.call_later(1, world.network.cut, ["n1"], ["app"])
            return await world.timed(getattr(client, call)("large"))

    assert 2.3 < far(main, 0) < 3


@pytest.mark.parametrize("fault", ["none", "reset", "silence"])
@pytest.mark.parametrize("round_trip", [0.02, 0.4])
@pytest.mark.thorough
def test_a_write_whose_retries_are_armed_late_ends_as_if_they_were_armed_at_once(far, round_trip, fault, monkeypatch):
    async def write(world):
        async with world.client("app", *NODES, retry_writes=True) as client:
            before = [await client.kv_put("key", b"") for _ in range(10)][-1].revision
            await asyncio.sleep(1)
            writing = spawn("app", world.timed(client.kv_cas("key", b"", b"once")))
            await asyncio.sleep(0.9 * round_trip)
            for each in world.network.connections_of("app") if fault != "none" else ():
                each.reset() if fault == "reset" else each.drop()
            seconds = await writing
            for each in world.network.connections_of("app"):
                each.reset()
            assert (await client.kv_get("key")).revision == before + 1
            return seconds

    async def main(world):
        world.network.separate(["app"], NODES, round_trip)
        late = await write(world)
        monkeypatch.setattr(DataPath, "ready_for", lambda *_: None)
        assert late == pytest.approx(await write(world), abs=0.11)

    far(main, 0)


@pytest.mark.thorough
def test_a_refusal_on_a_new_connection_ends_the_wait_on_a_dead_one(far):
    async def main(world):
        async with world.client("app", "n1", discover=False) as client:
            lease = await client.lease_grant(1)
            await client.lease_keep_alive(lease)
            for each in world.network.connections_of("app"):
                each.drop()
                world.loop.call_later(10, each.reset)
            with pytest.raises(LeaseNotFound):
                await client.lease_keep_alive(lease)

    far(main, 0)
