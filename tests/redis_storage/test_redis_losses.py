"""A lost key is damage; a server that is away or pauses is not, and neither is the work of an older release."""

import asyncio
import os
import sys
import tempfile

import pytest
from in_folders import POLICY, damage_events, in_folders
from waiting import eventually

from raftkit_core.errors import StorageCorrupt, StoreLostWrites
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.damage import file_watch, leaving
from raftkit_core.types.keys import KeyRange

pytestmark = pytest.mark.slow


@pytest.fixture
def server(start_redis, monkeypatch):
    monkeypatch.setattr(file_watch, "LOOK_SECONDS", 0.05)
    monkeypatch.setattr(file_watch, "IDLE_LOOK_SECONDS", 0.05)
    monkeypatch.setattr(leaving, "ASK_AGAIN_SECONDS", 0.1)
    return start_redis()


def on(server, folder, options="", count=1, **settings):
    place = f"127.0.0.1:{server.port}?db=3{options}"
    return in_folders(folder, count, storage=f"redis://{place}", state_machine=f"redis-kv://{place}", **settings)


def in_database(server, *command):
    return server.command("EVAL", "redis.call('SELECT', 3); return redis.call(unpack(ARGV))", 0, *command)


def key(name):
    return f"{{raftkit:default/default/n1}}:kv:{name}"


@pytest.mark.parametrize("names", ["data:0", "keys:0", "data:0 keys:0", "records", "meta"])
async def test_a_lost_key_is_noticed_without_a_call_and_after_a_restart(server, tmp_path, names):
    async with on(server, tmp_path) as cluster:
        await cluster.write(5)
        assert in_database(server, "DEL", *map(key, names.split()))
        await eventually(lambda: NodeAccess(cluster.rafts["n1"]).vitals().damaged == ("state machine",))
        await cluster.stop("n1")
        with pytest.raises(StorageCorrupt, match="another prefix"):
            await cluster.start("n1")
        await cluster.start("n1", options={"state_machine": f"redis-kv://127.0.0.1:{server.port}?prefix=new"})
        await cluster.has_all_keys("n1")


async def test_a_snapshot_fails_if_its_saved_values_are_lost(server, tmp_path):
    async with on(server, tmp_path) as cluster:
        await cluster.write(5)
        view = cluster.rafts["n1"].machine.snapshot()
        await cluster.rafts["n1"].kv_put("k1", b"newer")
        in_database(server, "DEL", *in_database(server, "KEYS", key("view:*")))
        with pytest.raises(StorageCorrupt):
            await anext(view)
        await view.aclose()


async def test_a_flushed_state_does_not_advise_to_give_up_the_log(server, tmp_path, monkeypatch):
    monkeypatch.setattr(file_watch, "LOOK_SECONDS", 60)
    async with in_folders(tmp_path, 1, state_machine=f"redis-kv://127.0.0.1:{server.port}") as cluster:
        await cluster.write(5)
        server.command("FLUSHDB")
        with pytest.raises(StoreLostWrites) as raised:
            await cluster.rafts["n1"].machine.measure_state_bytes()
        assert "a start may rebuild the state" in raised.value.hint
        await cluster.stop("n1")
        await cluster.start("n1")
        await cluster.has_all_keys("n1")


async def test_a_state_without_keys_is_no_loss(server, tmp_path):
    async with on(server, tmp_path) as cluster:
        await cluster.write(5)
        await cluster.rafts["n1"].kv_delete_range(KeyRange.of_prefix("k"))
        await cluster.stop("n1")
        assert await (await cluster.start("n1")).kv_list() == []


@pytest.mark.parametrize("outage", ["SIGSTOP", "CLIENT PAUSE", "loading"])
@pytest.mark.thorough
async def test_a_write_is_made_once_after_an_outage_beyond_the_timeout(server, tmp_path, outage):
    async with on(server, tmp_path, "&timeout_ms=1s") as cluster:
        raft = cluster.rafts["n1"]
        for _ in range(30):
            await raft.kv_increment("count")
        if outage == "SIGSTOP":
            server.pause()
            asyncio.get_running_loop().call_later(2.5, server.resume)
        elif outage == "CLIENT PAUSE":
            server.command("CLIENT", "PAUSE", 2500)
        else:
            server.command("MSET", *(part for number in range(100) for part in (number, os.urandom(1024))))
            server.command("BGREWRITEAOF")
            await eventually(lambda: not server.command("INFO")["aof_rewrite_in_progress"])
            server.stop()
            slowly = {"key_load_delay": "25000", "loading_process_events_interval_bytes": "1024"}
            starting = asyncio.ensure_future(asyncio.to_thread(server.start, **slowly))
            await asyncio.wait([starting], timeout=0.3)
        assert [await raft.kv_increment("count", timeout=30) for _ in range(2)] == [31, 32]
        assert not damage_events(raft)
        if outage == "loading":
            await starting


async def test_a_server_that_is_away_is_no_damage(server, tmp_path):
    async with on(server, tmp_path, "&timeout_ms=500ms") as cluster:
        await cluster.write(5)
        server.stop()
        await asyncio.sleep(1.5)
        server.start()
        await cluster.write(5)
        assert not damage_events(cluster.rafts["n1"])


async def test_an_automatic_rejoin_deletes_nothing_on_a_server(server, tmp_path):
    async with on(server, tmp_path, count=3, policy=POLICY, rejoin_after_damage=True) as cluster:
        await cluster.write(5)
        assert in_database(server, "DEL", key("log").replace(":kv", ""))
        await eventually(lambda: any("does not rejoin" in each for each in damage_events(cluster.rafts["n1"])))
        assert in_database(server, "HLEN", key("data:0")) == 5
        assert cluster.rafts["n1"].fatal is None


@pytest.mark.parametrize("durability", ["strict", "relaxed"])
async def test_a_policy_that_evicts_is_reported(server, tmp_path, caplog, durability):
    async with on(server, tmp_path, f"&durability={durability}") as cluster:
        server.command("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
        await cluster.rafts["n1"].machine.measure_state_bytes()
        assert "may evict" not in caplog.text
        server.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        await eventually(lambda: caplog.text.count("maxmemory-policy is allkeys-lru") == 2)


@pytest.mark.skipif(sys.platform == "win32", reason="not applicable to Windows, which has no Unix sockets")
async def test_the_log_and_the_state_work_through_a_unix_socket(start_redis, tmp_path):
    with tempfile.TemporaryDirectory() as short:
        server, place = start_redis(unixsocket=f"{short}/redis.sock"), f"{short}/redis.sock?db=3"
        async with in_folders(tmp_path, 1, storage=f"redis://{place}", state_machine=f"redis-kv://{place}") as cluster:
            await cluster.write(5)
            assert (await cluster.rafts["n1"].status()).storage.location.startswith(f"redis://{place}&prefix=")
            assert in_database(server, "DBSIZE") == 6
