"""What the default log and the metrics say of an incident."""

import asyncio
import re
from contextlib import AsyncExitStack

import aiohttp
import pytest
from msgspec.structs import replace
from prometheus_client import Counter
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.parser import text_string_to_metric_families
from simulated_machine import simulated_machine

from raftkit_core import Config
from raftkit_core.admin.health import ClusterStatus, verdict
from raftkit_core.errors import PreconditionFailed
from raftkit_core.testing.cluster import outcome
from raftkit_core.types.locks import Enter
from raftkit_http import Client
from suites.client_simulation.overload import run
from suites.client_simulation.overload.bottlenecks import BOTTLENECKS, Archive

pytestmark = pytest.mark.slow


@pytest.fixture
def play(caplog):
    """Runs ``scene(cluster, client)``, and returns the warnings."""

    async def main(scene, bottleneck):
        async with AsyncExitStack() as stack:
            cluster = await run.started(BOTTLENECKS[bottleneck], 0, stack)
            await scene(cluster, await stack.enter_async_context(Client([cluster.leader.url])))
            return [each.message for each in caplog.records if each.levelname != "INFO"]

    def play(scene, bottleneck="apply"):
        with simulated_machine(0) as runner:
            return runner.run(main(scene, bottleneck))

    return play


async def page_of(host):
    async with aiohttp.ClientSession(raise_for_status=True) as http, http.get(f"{host.url}/metrics") as response:
        return await response.text()


async def calls_of(host):
    (family,) = (
        each for each in text_string_to_metric_families(await page_of(host)) if each.name == "raftkit_client_requests"
    )
    return {(each.labels["operation"], each.labels["outcome"]): each.value for each in family.samples}


async def cut_off(cluster, seconds, then):
    cluster.loop.network.partition(["n3"], ["n1", "n2"])
    await asyncio.sleep(seconds)
    cluster.loop.network.cuts.clear()
    await asyncio.sleep(then)


@pytest.mark.thorough
def test_a_healthy_cluster_logs_nothing_even_if_callers_wait_for_locks(play):
    async def scene(cluster, client):
        async def hold():
            async with Client([cluster.members[1].url]) as other, other.lock("job"):
                await other.kv_put("k", b"")
                await asyncio.sleep(8)

        await asyncio.gather(hold(), hold())
        await client.admin.transfer_leader("n2")
        await asyncio.sleep(20)

    assert play(scene) == []


@pytest.mark.thorough
def test_a_partition_leaves_two_lines_on_each_side(play):
    async def scene(cluster, client):
        await cut_off(cluster, 40, 10)
        assert [event.kind for event in cluster.leader.raft.events()][-2:] == ["peer", "peer"]

    lost, back, led, leaderless = sorted(play(scene))
    assert re.match(r"node n1 has lost contact with n3 for \d s: .*n3", lost)
    assert re.match(r"node n1 reaches n3 again, after about 4\d s", back)
    assert re.match(r"node n3 has had no leader for \d s, and its elections fail: n1: .*; n2: ", leaderless)
    assert led.startswith("node n3 has a leader again")


@pytest.mark.thorough
def test_a_flapping_link_does_not_flood_the_log(play):
    async def scene(cluster, client):
        for _ in range(12):
            await cut_off(cluster, 6, 6)
        await asyncio.sleep(70)

    assert [line.split()[2] for line in play(scene) if line.startswith("node n1")] == ["has", "reaches"] * 2


@pytest.mark.parametrize("cause", ["the disk", "replication", "the state machine"])
@pytest.mark.thorough(unless="the state machine")
def test_slow_requests_leave_one_line_with_the_cause(play, cause):
    async def scene(cluster, client):
        if cause == "the state machine":
            cluster.leader.machine.write_seconds = 1.2
        elif cause == "replication":
            cluster.loop.network.narrow(["n1"], ["n2", "n3"], 50_000)
        else:
            cluster.leader.disk.at_once = 0
            cluster.leader.disk.latency = (1.2, 1.2)
        for _ in range(2):
            await client.kv_put("load/secret", b"secret" * 11_000)

    (line,) = [line for line in play(scene) if "slow request" in line]
    assert re.search(rf"of anyone from 127.0.0.\d: POST /v1/write, 66\d+ bytes, took 1.\d s; .* is {cause} \(", line)
    assert "secret" not in line


@pytest.mark.thorough
def test_an_overload_has_a_beginning_and_an_end(play):
    async def scene(cluster, client):
        BOTTLENECKS["apply"].narrow(cluster)
        async with asyncio.TaskGroup() as calls:
            for _ in range(600):
                calls.create_task(outcome(client.kv_put("load/", b"", timeout=2)))
                await asyncio.sleep(1 / 40)
        await asyncio.sleep(15)

    began, ended = [line for line in play(scene) if "overloaded" in line]
    assert re.search(r"writes wait, probably for the state machine .* most are of anyone from 127", began)
    assert "no longer" in ended


@pytest.mark.parametrize(("callers", "lines"), [(4, 0), (30, 2)])
@pytest.mark.thorough
def test_an_overload_without_a_refusal_is_logged_too(play, callers, lines):
    async def call(client, number):
        await asyncio.sleep(number / 7)
        for _ in range(40):
            await client.kv_put("load/", b"")

    async def scene(cluster, client):
        BOTTLENECKS["apply"].narrow(cluster)
        await asyncio.gather(*(call(client, number) for number in range(callers)))
        await asyncio.sleep(15)

    found = [line for line in play(scene) if "overloaded" in line]
    assert len(found) == lines
    assert all(re.search("delays requests.* most are of anyone|no longer", line) for line in found)


@pytest.mark.thorough
def test_the_probes_of_a_client_are_not_counted(play):
    async def scene(cluster, client):
        for _ in range(8):
            await client.kv_put("k", b"")
            await asyncio.sleep(4)
        calls = await calls_of(cluster.leader)
        assert {operation for operation, _ in calls if "POST" in operation} == {"POST /v1/write"}

    play(scene)


async def troubles_of(cluster):
    answers = {host.name: await host.raft.status() for host in cluster.members}
    return verdict(ClusterStatus(answers["n1"], answers, {}))[1]


@pytest.mark.parametrize("what", ["leases", "sessions", "writes in sessions", "lock requests"])
@pytest.mark.thorough
def test_a_reached_limit_is_logged_and_makes_the_cluster_degraded(play, monkeypatch, what):
    monkeypatch.setattr(run, "Config", lambda: Config(max_leases=1))

    async def scene(cluster, client):
        for host in cluster.members:
            system = host.raft._core.worker.system
            table, limit = {
                "writes in sessions": (system.sessions, "total_results"),
                "lock requests": (system.places, "places"),
            }.get(what, (system.sessions, "sessions"))
            table.limits = replace(table.limits, **{limit: 1})
        assert "refuses" not in await troubles_of(cluster)
        if what == "leases":
            await client.lease_grant(6)
        else:
            session = await client.open_session(ttl=6)
            await session.write(Enter("lock/a"))
            await session.abandon()
        assert f"n1 refuses new {what}" in await troubles_of(cluster)
        await asyncio.sleep(10)

    began, ended = play(scene)
    assert f"refuses new {what}" in began
    assert f"accepts new {what} again" in ended


def test_every_request_is_counted_once(play):
    async def scene(cluster, client):
        await asyncio.gather(*(client.kv_put("secret", b"") for _ in range(30)), outcome(client.kv_cas("k", b"", b"")))
        await asyncio.gather(*(client.kv_get("secret", consistency=each) for each in ("stale", "linearizable") * 25))
        async with aiohttp.ClientSession(cluster.leader.url) as http:
            await http.put("/v1/kv/secret")
            await http.post("/v3/kv/put", json={"key": "YQ=="})
        assert (await calls_of(cluster.leader)).items() >= {
            ("POST /v1/write", "ok"): 30,
            ("POST /v1/write", PreconditionFailed.code): 1,
            ("POST /v1/read", "ok"): 50,
            ("PUT /v1/kv/{key}", "ok"): 1,
            ("POST /v3/kv/put", "ok"): 1,
        }.items()
        assert "secret" not in await page_of(cluster.leader)

    play(scene)


def test_queries_of_a_class_are_counted_once_whichever_way_they_take(play):
    async def scene(cluster, client):
        for count in (1, 1, 1, 20):
            await asyncio.gather(*(query() for query in [Archive(client).stored, Archive(client).delay_ms] * count))
        assert (await calls_of(cluster.leader))["POST /v1/read", "ok"] == 46

    play(scene, "class")


@pytest.mark.thorough
def test_the_series_of_a_removed_member_go_away(play):
    async def scene(cluster, client):
        assert 'peer="n3"' in await page_of(cluster.leader)
        await client.admin.change_membership(["n1", "n2"])
        await asyncio.sleep(30)
        assert set(re.findall(r'peer="(\w+)"', await page_of(cluster.leader))) == {"n2"}

    assert play(scene) == []


def test_a_plugin_adds_metrics_but_cannot_break_the_page(play):
    class Broken:
        def __init__(self, make):
            self.collect = lambda: [make()]

    async def scene(cluster, client):
        for collector in (
            Broken(lambda: 1 / 0),
            Broken(lambda: GaugeMetricFamily("raftkit_term", "", 7)),
            Broken(lambda: GaugeMetricFamily("text", "", "no number")),
            Counter("shelf_hits", "Hits.", registry=None),
        ):
            cluster.leader.raft._core.instruments.add(collector)
        for _ in range(2):
            names = [family.name for family in text_string_to_metric_families(await page_of(cluster.leader))]
            assert (names.count("raftkit_term"), names.count("shelf_hits"), names.count("text")) == (1, 1, 0)

    assert ["are left out" in line for line in play(scene)] == [True] * 3
