"""Watches, leases and transactions of the gateway when time passes, history is lost, or the cluster fails."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from served_gateway import EVERY_KEY, b64, gateway, gateway_of

from raftkit_core import Config, Node, Raft, open_raft
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.kv import Put
from raftkit_http.api.middleware import ApiLimits

pytestmark = pytest.mark.slow

KEY = {"key": b64("a")}
HAS_LEADER = {"Grpc-Metadata-hasleader": "true"}
NO_LEADER = "etcdserver: no leader"


async def test_an_expired_lease_deletes_its_key_and_its_renewal_has_no_ttl() -> None:
    async with gateway() as node, node.watch(KEY) as documents:
        await anext(documents)
        await node.raft.kv_put("a", b"1", ttl=0.1)
        events = []
        while len(events) < 2:
            events += (await anext(documents))["events"]
        put, deleted = events
        assert deleted == {"type": "DELETE", "kv": KEY | {"mod_revision": deleted["kv"]["mod_revision"]}}
        renewal = (await node.ok("lease/keepalive", {"ID": put["kv"]["lease"]}))["result"]
        assert set(renewal) == {"header", "ID"}


async def test_a_short_time_to_live_is_raised_to_two_seconds() -> None:
    async with gateway() as node:
        assert [(await node.ok("lease/grant", {"TTL": ttl}))["TTL"] for ttl in (-5, 0, 1, 3)] == ["2", "2", "2", "3"]


async def test_a_large_revision_is_one_chunk() -> None:
    async with gateway() as node:
        first = (await node.raft.kv_put("a", b"")).revision
        await node.raft.kv_transaction([Put(f"b{number}", bytes(3000)) for number in range(100)])
        await node.raft.kv_put("c", b"")
        async with node.watch(EVERY_KEY | {"start_revision": first}) as documents:
            await anext(documents)
            assert [len((await anext(documents))["events"]) for _ in range(3)] == [1, 100, 1]


async def test_only_a_watch_that_asks_for_it_gets_progress() -> None:
    async with (
        gateway(ApiLimits(watch_progress_seconds=0.01)) as node,
        node.watch(KEY) as silent,
        node.watch(KEY | {"progress_notify": True}) as reporting,
    ):
        await anext(silent)
        await anext(reporting)
        revision = (await node.raft.kv_put("other", b"")).revision
        while int((document := await anext(reporting))["header"]["revision"]) < revision:
            pass
        assert set(document) == {"header"}
        await node.raft.kv_put("a", b"")
        assert "events" in await anext(silent)


async def test_a_node_reports_no_progress_before_it_has_reached_the_start_of_the_watch() -> None:
    async with gateway(ApiLimits(watch_progress_seconds=0.01)) as node:
        start = (await node.raft.kv_put("other", b"")).revision + 5
        async with (
            node.watch(KEY | {"start_revision": start, "progress_notify": True}) as ahead,
            node.watch(KEY | {"progress_notify": True}) as present,
        ):
            for _ in range(4):  # the first watch has had time for its reports too
                await anext(present)
            await node.raft.write_many([Put("other", b"")] * 5)
            assert (await anext(ahead))["created"]
            assert int((await anext(ahead))["header"]["revision"]) >= start - 1


@pytest.mark.real_io
async def test_after_a_restart_a_watch_from_the_revision_of_a_read_succeeds_by_the_second_try(tmp_path: Path) -> None:
    """Patroni watches from the revision of its last read. A restarted durable machine has lost that change."""
    options = {"url": free_urls(1)[0], "storage": "sqlite:raft.db", "state_machine": "sqlite-kv", "data_dir": tmp_path}
    async with gateway(**options) as node:
        written = (await node.ok("kv/put", KEY))["header"]["revision"]
    async with gateway(**options) as node:
        async with node.watch(KEY | {"start_revision": written}) as documents:
            created, canceled = [document async for document in documents]
        assert (created["created"], canceled["canceled"]) == (True, True)
        assert int(canceled["compact_revision"]) > int(written)
        assert "revision" not in canceled["header"]

        revision = (await node.ok("kv/range", KEY | {"serializable": True}))["header"]["revision"]
        async with node.watch(KEY | {"start_revision": revision}) as documents:
            await anext(documents)
            await node.ok("kv/put", KEY)
            assert [event["kv"]["version"] for event in (await anext(documents))["events"]] == ["2"]


@pytest.mark.real_io
@pytest.mark.thorough
async def test_a_follower_reads_its_own_writes_and_is_unavailable_without_a_quorum(tmp_path: Path) -> None:
    members = {name: Node(url) for name, url in zip(("n1", "n2"), free_urls(2), strict=True)}
    config = Config(
        heartbeat_interval_ms=20, leader_lease_ms=150, election_timeout_min_ms=150, election_timeout_max_ms=250
    )

    async def start(name: str) -> Raft:
        options = {"storage": "sqlite:raft.db", "data_dir": tmp_path / name, "config": config}
        return await stack.enter_async_context(
            open_raft(name, network=members[name].peer, initial_cluster=members, **options)
        )

    async with AsyncExitStack() as stack:
        rafts = {name: await start(name) for name in members}
        leader = rafts.pop((await rafts["n1"].wait(60).any_leader()).current_leader)
        (follower,) = rafts.values()
        node = await stack.enter_async_context(gateway_of(follower))
        for version in range(1, 6):
            await node.ok("kv/put", KEY)
            assert (await node.ok("kv/range", KEY | {"serializable": True}))["kvs"][0]["version"] == str(version)
        lease = {"ID": (await node.ok("lease/grant", {"TTL": 60}))["ID"]}

        lasting = await stack.enter_async_context(node.watch(KEY))
        ending = await stack.enter_async_context(node.watch(KEY, **HAS_LEADER))
        await anext(lasting)
        await anext(ending)
        await leader.shutdown()
        assert [(each["error"]["grpc_code"], each["error"]["message"]) async for each in ending] == [(14, NO_LEADER)]
        for path in ("watch", "kv/range"):
            status, error = await node.post(path, KEY | {"create_request": KEY, "serializable": True}, **HAS_LEADER)
            assert (status, error["error"]) == (503, NO_LEADER)
        assert (await node.ok("kv/range", KEY | {"serializable": True}))["count"] == "1"
        late = await stack.enter_async_context(node.watch(KEY))
        await anext(late)
        # Neither a failed comparison nor a dead lease: a client would take these for the loss of its lock.
        reading, writing = {"compare": [KEY]}, {"compare": [KEY], "success": [{"request_put": {"key": b64("b")}}]}
        for path, body in (("kv/txn", reading), ("kv/txn", writing), ("kv/range", KEY), ("lease/keepalive", lease)):
            status, error = await node.post(f"{path}?timeout_ms=50", body)
            assert (status, error.get("code")) == (503, 14), (path, error)
        async with node.http.get(f"{node.url}/health") as response:
            assert (response.status, await response.json()) == (503, {"health": "false"})

        await (await start(leader.id)).read(lambda _: None, timeout=60)
        await follower.kv_put("a", b"again", timeout=60)
        for documents in (lasting, late):
            assert (await anext(documents))["events"][0]["kv"]["value"] == b64("again")
