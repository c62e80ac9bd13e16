"""Which group a request reaches, and what an address says about its groups."""

import asyncio
import gc
import logging
import threading
import weakref
from contextlib import AsyncExitStack, asynccontextmanager

import aiohttp
import pytest
from grouped import opening
from prometheus_client.parser import text_string_to_metric_families
from tills import Till
from waiting import eventually

from raftkit_core import Node, open_raft
from raftkit_core.admin.tokens import new_token
from raftkit_core.errors import Fatal, IdentityError, Stopped, Unreachable
from raftkit_core.runtime import tail_budget
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.security import Security
from raftkit_core.util.groups import advice_for
from raftkit_http import Client, SyncClient
from raftkit_http.client.base import HttpClusterClient

pytestmark = pytest.mark.slow


@pytest.fixture
def urls():
    return free_urls(1)


@pytest.fixture
def led(tmp_path, urls):
    @asynccontextmanager
    async def running(group, **options):
        async with await opening(tmp_path, urls, group, initial_cluster=None, **options) as raft:
            if raft.is_pristine:
                await raft.initialize({"n1": Node(urls[0])})
            await raft.wait(30).any_leader()
            await raft.ensure_linearizable()
            yield raft

    return running


async def get(urls, path, group=None):
    async with aiohttp.request("GET", urls[0] + path, headers={"Raftkit-Group": group} if group else {}) as response:
        return response.status, await response.text()


async def keys(raft):
    return [each.key for each in await raft.kv_list("")]


async def test_the_default_group_of_an_address_serves_clients_that_name_none(led, urls):
    network = f"{urls[0]}?default_group=east"
    async with led("east", network=network) as east:
        assert "group=" not in (await get(urls, "/metrics"))[1]
        async with led("default", network=network) as other, Client(urls) as client:
            await client.kv_put("k", b"")
            assert (await keys(east), await keys(other)) == (["k"], [])


async def test_a_named_group_never_stands_in_for_default(led, urls):
    async with led("audit") as audit, Client(urls, timeout=0.5) as client:
        with pytest.raises(Unreachable, match="'default' is not open at this node, which serves audit") as refused:
            await client.kv_put("k", b"")
        assert refused.value.outcome == "not_applied"
        assert await keys(audit) == []


@pytest.mark.parametrize("kind", [Client, HttpClusterClient])
async def test_a_client_keeps_to_the_group_that_it_first_reached(led, urls, kind):
    async with kind(urls, discover=False) as client:
        async with led("größe", network=f"{urls[0]}?default_group=größe"):
            await client.kv_put("a", b"")
        async with led("default") as default, led("größe") as first:
            await client.kv_get("a")
            await client.kv_put("b", b"")
            assert (await keys(first), await keys(default)) == (["a", "b"], [])


async def test_writes_locks_and_watches_pass_a_node_without_their_group(tmp_path, led, urls):
    other = free_urls(1)
    async with led("west"), opening(tmp_path, other, "east"):
        endpoints = [*other, *urls]
        async with Client(endpoints, group="west") as client:
            written = await client.kv_put("k", b"")
        async with Client(endpoints, group="west") as client, client.lock("l"):
            pass
        async with Client(endpoints, group="west") as client:
            watch = client.watch("", written.revision)
            assert (await anext(watch)).key == "k"
            await watch.aclose()


async def test_probes_speak_for_all_groups_and_hide_the_cause_from_strangers(tmp_path, led, urls):
    new_token(tmp_path / "tokens", "ops", "admin")
    security = Security(tokens=tmp_path / "tokens")
    async with led("east", security=security):
        async with led("west", security=security) as west:
            assert [(await get(urls, path))[0] for path in ("/livez", "/readyz", "/ui", "/v1")] == [200] * 4
            assert [(await get(urls, path))[0] for path in ("/metrics", "/v1/groups", "/v1/status")] == [401] * 3
            west.fail(OSError("private"))
            await west.stopped()
            for path, expected in (("/livez", 500), ("/readyz", 503)):
                status, text = await get(urls, path)
                assert (status, "group west" in text, "private" in text) == (expected, True, False)
                assert (await get(urls, path, "east"))[0] == 200
        assert (await get(urls, "/readyz"))[0] == 200


async def test_the_metrics_of_a_shared_address_have_the_label_group(led, urls):
    odd = 'a "b" {c}\\'
    async with led("east"), led(odd) as other:
        await other.kv_put("k", b"")
        families = list(text_string_to_metric_families((await get(urls, "/metrics"))[1]))
        assert "group=" not in (await get(urls, "/metrics", "east"))[1]
    samples = {family.name: family.samples for family in families}
    assert len(samples) == len(families)
    assert {each.labels["group"]: each.value for each in samples["raftkit_proposals_committed"]} == {"east": 0, odd: 1}
    assert {each.labels["group"] for each in samples["raftkit_cluster_info"]} == {"east", odd}
    assert [each.labels for each in samples["process_open_fds"]] == [{}]


async def test_logs_and_errors_name_the_group(tmp_path, led, urls, caplog):
    caplog.set_level(logging.INFO)
    async with led("east"), led("default"), led("100%") as last:
        for group in ("100%", "default"):
            async with Client(urls, group=group) as client:
                await client.trigger_snapshot()
        last.fail(OSError("broken"))
        with pytest.raises(Fatal, match="of group 100% has stopped"):
            await last.kv_put("k", b"")
    assert [text.partition("node")[0] for text in caplog.messages if "is leader" in text] == [
        "group east: ",
        "",
        "group 100%: ",
    ]
    assert [text.partition("anyone")[0] for text in caplog.messages if "anyone" in text] == ["group 100%: ", ""]
    assert "group 100%: node n1 stopped: broken" in caplog.messages
    with pytest.raises(IdentityError, match="while starting the group east"):
        await opening(tmp_path, urls, "east", state_machine=Till)


def test_advice_names_the_group_once_and_only_in_commands():
    text = "an older raftkit runs; raftkit member rejoin n1; raftkit status --group b"
    assert advice_for("a b", text) == text.replace("raftkit member", "raftkit --group 'a b' member")
    assert advice_for("a", advice_for("a", text)) == advice_for("a", text)


@pytest.mark.thorough
async def test_a_closed_group_of_several_nodes_is_freed(tmp_path):
    urls = free_urls(2)

    async def use(group, stack):
        rafts = [
            await stack.enter_async_context(opening(tmp_path, urls, group, node, state_machine=Till))
            for node in ("n1", "n2")
        ]
        async with Client(urls, group=group, timeout=30) as client:
            await Till(client).sell()
        return [weakref.ref(raft.machine) for raft in rafts]

    async with AsyncExitStack() as lasting:
        async with AsyncExitStack() as passing:
            machines = await use("first", passing)
            await use("lasting", lasting)
            machines += await use("last", passing)
        async with asyncio.timeout(15):
            while any(machine() for machine in machines):
                await asyncio.sleep(0.5)
                gc.collect()


@pytest.mark.thorough
def test_blocking_nodes_share_an_address_and_close_in_any_order(tmp_path, urls):
    file = tmp_path / "west.toml"
    file.write_text(f'[node]\nid = "n1"\ngroup = "west"\ndata_dir = "west"\n[network]\nurl = "{urls[0]}"\n')
    before = set(threading.enumerate())
    with opening(tmp_path, urls, "east") as east, open_raft(config_file=file) as west:
        west.initialize({"n1": Node(urls[0])})
        east.kv_put("east", b"", timeout=30)
        east.shutdown()
        with pytest.raises(Stopped):
            east.kv_get("east")
        with pytest.raises(IdentityError):
            opening(tmp_path, urls, "east", state_machine=Till).result()
        with SyncClient(urls, group="west", timeout=30) as client:
            for key in "abc":
                client.kv_put(key, b"")
        assert [each.key for each in west.kv_list("")] == list("abc")
    assert "raftkit-node" not in {thread.name for thread in set(threading.enumerate()) - before}


@pytest.mark.thorough
async def test_a_group_fails_the_probe_only_where_this_node_is_a_member(tmp_path, led, urls):
    async def probes():
        return [(await get(urls, "/readyz", group))[0] for group in (None, "west")]

    async def becomes(expected):
        async def is_so():
            return await probes() == expected

        await eventually(is_so)

    def west(folder, node="n1"):
        return opening(tmp_path / folder, both, "west", node, initial_cluster=None)

    both = [*urls, *free_urls(1)]
    async with west("first", "n2") as leader, AsyncExitStack() as stack:
        await leader.initialize({"n2": Node(both[1])})
        async with west("first"):
            assert await probes() == [503, 503]
            await stack.enter_async_context(led("east"))
            assert await probes() == [200, 503]
            await leader.admin.add_learner("n1", Node(urls[0]))
            await becomes([200, 200])
        async with west("emptied"):
            await becomes([503, 503])
        async with west("first"):
            await becomes([200, 200])
            await leader.admin.remove_nodes(["n1"])
            await becomes([200, 503])


async def test_a_blocked_loop_is_logged_once(led, caplog):
    async with led("east") as east, led("west") as west:
        caplog.clear()
        for raft in (east, west, west, east):
            raft._core.stalls._has_reported = False
            raft._core.stalls.loop_was_late(7)
    assert caplog.text.count("blocked for 7000 ms") == 1


async def test_groups_share_the_memory_for_their_logs(led, monkeypatch):
    async def kept_after_writes(raft):
        for _ in range(10):
            await raft.kv_put("k", bytes(100_000))
        for each in (raft, east):
            each._core._tick(each._core.clock.monotonic())
        tails = [each._core.writer.tail for each in (east, raft)]
        return [(tail.end_bytes - tail._begin_bytes) // 100_000 for tail in tails]

    monkeypatch.setattr(tail_budget, "BUDGET_BYTES", 900_000)
    monkeypatch.setattr(tail_budget, "_sizes", {})
    async with led("east") as east, led("west") as west:
        assert await kept_after_writes(east) == [10, 10]
        assert 8 <= sum(await kept_after_writes(west)) <= 11
