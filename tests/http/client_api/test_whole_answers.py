"""What a program gets without further arguments is right: lists are whole, results are false if nothing was done, and
a watch skips no change."""

import asyncio

import pytest
from connections import closed_after, connected, done, each_connection, take
from guarded_nodes import Counters, Tokens, guarded_node

from raftkit_core.errors import Compacted
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.types.keys import Compare, Grant, KeyRange, ListLeases
from raftkit_core.types.kv import KV_NEW_IN, Delete, ListKeys, Put, Transaction
from raftkit_http.client import key_lists

pytestmark = pytest.mark.slow
KEYS = [f"mine/{number:04}" for number in range(1500)]


async def fill(raft):
    await raft.write_many([Put(key, b"") for key in [*KEYS, "theirs"]])


@each_connection()
@pytest.mark.thorough(keep_one_in=6)
async def test_lists_without_a_limit_are_whole(kind):
    async def program(one):
        for keys in await done(one.kv_list("mine/")), await done(one.read(ListKeys("mine/"))):
            assert [item.key for item in keys] == KEYS
        assert not (await done(one.kv_list("mine/"))).more
        for limit, more in (1, True), (1000, True), (1498, True), (1499, False), (1500, False):
            keys = await done(one.kv_list("mine/", limit=limit, after=KEYS[0]))
            assert ([item.key for item in keys], keys.more) == (KEYS[1 : limit + 1], more)
        leases = await done(one.lease_list())
        assert len({lease.id for lease in leases}) == len(await done(one.read(ListLeases()))) == 1100
        assert await done(one.lease_list(after=leases[0].id, limit=2)) == leases[1:3]

    async with connected(kind) as cluster:
        await fill(cluster.nodes["n1"])
        await cluster.nodes["n1"].write_many([Grant(600_000)] * 1100)
        await cluster.run(program(cluster.handle))


def after_each(monkeypatch, client, method, action):
    async def call(*given, **options):
        result = await original(*given, **options)
        await action()
        return result

    original = getattr(client, method)
    monkeypatch.setattr(client, method, call)
    monkeypatch.setattr(key_lists, "MAX_KEYS_AT_ONCE", 400)


@pytest.mark.parametrize("who", ["read", "mine"])
async def test_a_key_that_moves_between_pages_is_listed_once(tmp_path, monkeypatch, who):
    async def move():
        await node.raft.write(Transaction([Delete(places[0]), Put(places[1], b"moving")]))
        places.reverse()

    places = ["mine/0", "mine/z"]
    async with guarded_node(Tokens(tmp_path)) as node, node.client(who) as client:
        await fill(node.raft)
        await node.raft.kv_put(places[0], b"moving")
        for method in "_list_page", "kv_range":
            after_each(monkeypatch, client, method, move)
        for _ in range(2):
            keys = await client.kv_list("mine/")
            state = await node.raft.kv_range(KeyRange.of_prefix("mine/"), revision=keys.revision)
            assert [item.key for item in keys] == [record.key for record in state.records]
            assert [item.value for item in keys].count(b"moving") == 1


async def test_a_list_whose_revision_is_lost_raises_unless_it_has_a_limit(tmp_path, monkeypatch):
    async def flood():
        await node.raft.write_many([Put("theirs", bytes(2**19))] * 40)

    async with guarded_node(Tokens(tmp_path)) as node, node.client("read") as client:
        await fill(node.raft)
        after_each(monkeypatch, client, "kv_range", flood)
        with pytest.raises(Compacted, match="between two pages"):
            await client.kv_list("mine/")
        assert [item.key for item in await client.kv_list("mine/", limit=2000)] == KEYS
        assert await client.kv_list("mine/", limit=-1) == []
        keys, watch = await client.list_and_watch("mine/")
        await watch.aclose()
        assert [item.key for item in keys] == KEYS


async def test_a_stale_list_goes_on_at_a_node_that_lacks_its_revision(tmp_path, monkeypatch):
    async def read_at_a_lagging_node(keys, *, revision, **options):
        return await read_range(keys, revision=revision and revision + 1, **options)

    async with guarded_node(Tokens(tmp_path)) as node, node.client("read") as client:
        await fill(node.raft)
        read_range = client.kv_range
        monkeypatch.setattr(client, "kv_range", read_at_a_lagging_node)
        monkeypatch.setattr(key_lists, "MAX_KEYS_AT_ONCE", 400)
        assert [item.key for item in await client.kv_list("mine/", limit=2000, consistency="stale")] == KEYS


class WithoutRanges(KvStateMachine):
    new_in = KV_NEW_IN


@pytest.mark.parametrize(("who", "machine"), [("mine", KvStateMachine), ("read", WithoutRanges)])
async def test_without_ranges_a_list_is_whole_or_raises_and_the_hint_works(tmp_path, monkeypatch, who, machine):
    async with guarded_node(Tokens(tmp_path), state_machine=machine) as node, node.client(who) as client:
        await node.raft.write_many([Put(key, b"") for key in KEYS])
        assert [item.key for item in await client.kv_list()] == KEYS
        after_each(monkeypatch, client, "_list_page", lambda: node.raft.kv_put(KEYS[0], b""))
        with pytest.raises(Compacted, match="between two pages"):
            await client.kv_list()
        assert len(await client.kv_list(limit=2000)) == len((await client.list_and_watch())[0]) == len(KEYS)


@each_connection()
@pytest.mark.thorough(keep_one_in=2)
async def test_a_result_is_false_if_nothing_was_done(kind):
    async def program(one):
        for is_there in True, False:
            for call in one.kv_range, one.kv_delete, one.kv_delete_range:
                if is_there:
                    assert await done(one.kv_put("code", b""))
                assert bool(await done(call("code"))) is is_there
        claim = [Compare("primary", "version", "==", 0)], [Put("primary", b"")]
        assert [bool(await done(one.kv_if(*claim))) for _ in range(2)] == [True, False]

    async with connected(kind) as cluster:
        await cluster.run(program(cluster.handle))


@each_connection()
@pytest.mark.thorough(keep_one_in=2)
async def test_a_watch_from_a_revision_of_a_former_cluster_raises(kind):
    async def program(one):
        last = (await done(one.kv_put("key", b"old"))).revision
        async with closed_after(one.watch("key", last + 1000)) as watch:
            with pytest.raises(Compacted, match="another cluster"):
                await take(watch, 1)
        async with closed_after(one.watch("key", last + 1)) as watch:
            await done(one.kv_put("key", b"new"))
            assert (await take(watch, 1))[0].value == b"new"

    async with connected(kind) as cluster:
        await cluster.run(program(cluster.handle))


async def test_a_browser_gets_the_answer_of_a_query_after_a_revision_of_a_former_cluster(tmp_path):
    async with guarded_node(Tokens(tmp_path), state_machine=Counters) as node:
        url, headers = node.url + '/v1/watch?query={"type":"mine_get"}', node.headers("read")
        async with node.http.get(url, headers=headers | {"Last-Event-ID": "5000"}) as response, asyncio.timeout(20):
            while await response.content.readuntil() != b"event: answer\n":
                assert not response.content.at_eof()


@each_connection("raftkit_cluster")
async def test_a_node_that_only_lags_behind_a_watch_catches_up(kind):
    async with connected(kind, has_spare=True) as cluster:
        sim = cluster.handle
        last = (await sim.kv_put("key", b"old")).revision
        empty = sim.raft("n3")
        watches = empty.watch("key", last + 1), empty.watch_range("key", last + 1)
        assert [await watch.take(timeout=10) for watch in watches] == [[], []]
        waiting = asyncio.gather(*map(anext, watches))
        await sim.raft(await sim.leader()).add_learner("n3", sim.address("n3"))
        revision = (await sim.kv_put("key", b"new")).revision
        assert [change.revision for change in await waiting] == [revision] * 2
        with pytest.raises(Compacted):
            await empty.watch_range("key", revision + 1000).take()
        assert await empty.watch_range("key", revision + 1000, needs_leader=False).take(timeout=1) == []
