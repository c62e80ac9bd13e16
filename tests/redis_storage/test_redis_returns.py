"""Redis restarts without its volume, and later with it. The node serves again if no confirmed write is missing."""

import asyncio
import shutil
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner
from in_folders import FAST, InFolders, damage_events
from real_cluster import RealCluster
from waiting import eventually

from raftkit_cli.main import cli
from raftkit_core.admin.health import next_step
from raftkit_core.errors import RaftError, StorageError, StorageLocked, StoreLostWrites
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.damage import file_watch, leaving, repair
from raftkit_core.storage.data_folder import DataFolder, RestartToRejoin
from raftkit_core.storage.interface import LogBatch, LogState
from raftkit_core.testing.inside import Inside
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.soundness import flaws
from redis_storage.test_redis_faults import IDENTITY, VOTE, entries, last

pytestmark = pytest.mark.slow


class Volumes:
    """A server, and the folders that it can restart with."""

    def __init__(self, server):
        self.server = server
        self._own = server.folder

    def copy(self):
        shutil.copytree(self._own, f"{self._own}-older")

    def mount(self, name, **settings):
        """``name`` is ``own``, ``empty`` or ``older``."""
        self.server.restart_in(self._own if name == "own" else Path(f"{self._own}-{name}"), **settings)

    def urls(self, stores):
        place = f"127.0.0.1:{self.server.port}?timeout_ms=20s"
        return {
            "storage": f"redis://{place}" if "log" in stores else "segments:log",
            "state_machine": f"redis-kv://{place}" if "kv" in stores else "kv",
        }


@pytest.fixture
def volumes(start_redis, monkeypatch):
    monkeypatch.setattr(file_watch, "LOOK_SECONDS", 0.05)
    monkeypatch.setattr(file_watch, "IDLE_LOOK_SECONDS", 0.05)
    monkeypatch.setattr(leaving, "ASK_AGAIN_SECONDS", 0.1)
    return Volumes(start_redis())


@asynccontextmanager
async def nodes(folder, volumes, stores="log", count=1, *, leader="n1", urls=()):
    """Only n1 uses Redis."""
    async with InFolders(folder, count, urls=urls, settings=FAST, may_fail=True) as cluster:
        cluster.options["join"] = [cluster.address(each) for each in cluster.ids]
        for each in cluster.ids:
            await cluster.start(each, options=volumes.urls(stores) if each == "n1" else {})
        await cluster.initialize()
        await cluster.write(5)
        await eventually(lambda: all(raft._identity.current.levels for raft in cluster.rafts.values()))
        await lead(cluster, leader)
        yield cluster


async def lead(cluster, node_id):
    async def leads():
        if not (raft := cluster.rafts[node_id]).is_leader:
            await (await cluster.leader()).transfer_leader(node_id)
        return raft.is_leader

    await eventually(leads, ignoring=RaftError)


def is_out(raft):
    return NodeAccess(raft).vitals().has_lost_log or NodeAccess(raft).vitals().damaged


async def serves_again(cluster):
    raft = cluster.rafts["n1"]
    await eventually(lambda: raft.fatal or not flaws(NodeAccess(raft).vitals()))
    assert raft.fatal is None
    await lead(cluster, "n1")
    await cluster.write(5)
    await cluster.has_all_keys("n1")
    assert raft.metrics().value.needs_rejoin is None


async def needs_no_operator(cluster):
    return next_step(await cluster.status()) is None


async def after_some_looks(volumes):
    """Wait until the node has asked the server for its data several times."""

    def scripts():
        return volumes.server.command("INFO", "commandstats").get("cmdstat_evalsha", {"calls": 0})["calls"]

    before = scripts()
    await eventually(lambda: scripts() >= before + 6)


@pytest.mark.parametrize("stores", ["log", "kv", "log kv"])
@pytest.mark.parametrize(("count", "leader"), [(1, "n1"), (3, "n1"), (3, "n2")])
@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
@pytest.mark.thorough(unless=r"-busy-1-n1-kv$")
async def test_a_node_serves_again_when_all_its_data_is_back(volumes, tmp_path, stores, count, leader, is_busy):
    counted = []
    failures = []

    async def count_up(raft):
        while is_busy:
            try:
                counted.append(await raft.kv_increment("count", timeout=1))
            except RaftError as error:
                failures.append(error)
                await asyncio.sleep(0.05)

    async with nodes(tmp_path, volumes, stores, count, leader=leader) as cluster:
        raft = cluster.rafts["n1"]
        writer = asyncio.ensure_future(count_up(cluster.rafts[leader]))
        try:
            for _ in range(2):
                await asyncio.to_thread(volumes.mount, "empty")
                await eventually(lambda: is_out(raft))
                await after_some_looks(volumes)
                assert volumes.server.command("DBSIZE") == 0
                await asyncio.to_thread(volumes.mount, "own")
                await serves_again(cluster)
        finally:
            is_busy = False
            await writer
        total = await raft.kv_increment("count")
        assert counted == sorted(set(counted))
        assert len(counted) < total <= len(counted) + len(failures) + 1
        await eventually(lambda: needs_no_operator(cluster))

        await cluster.stop("n1")
        raft = await cluster.start("n1", options=volumes.urls(stores))
        assert await eventually(lambda: raft.kv_get("count"), ignoring=RaftError)
        assert int((await raft.kv_get("count")).value) == total


@pytest.mark.parametrize("stores", ["log", "kv"])
async def test_an_older_copy_keeps_a_node_out_until_the_newest_is_back(volumes, tmp_path, stores):
    async with nodes(tmp_path, volumes, stores) as cluster:
        raft = cluster.rafts["n1"]
        volumes.copy()
        await cluster.write(1)
        volumes.mount("empty")
        await eventually(lambda: is_out(raft))
        volumes.mount("older")
        await after_some_looks(volumes)
        assert is_out(raft)
        with pytest.raises(RaftError):
            await raft.kv_get("k5", timeout=0.3)
        volumes.mount("own")
        await serves_again(cluster)


@pytest.mark.thorough
async def test_a_copy_that_lacks_only_a_vote_gives_no_vote_and_no_acknowledgement(volumes, tmp_path):
    async with nodes(tmp_path, volumes, count=3, leader="n2") as cluster:
        raft = cluster.rafts["n1"]
        storage = raft._core.writer.storage
        volumes.copy()
        await raft._core.writer.in_turn(lambda: storage.write(LogBatch(vote=Inside(raft).engine.vote)))
        volumes.mount("older")
        await eventually(lambda: is_out(raft))
        await cluster.stop("n3")
        with pytest.raises(RaftError):
            await cluster.rafts["n2"].kv_put("unacknowledged", b"", timeout=1.5)
        await eventually(lambda: not cluster.rafts["n2"].is_leader)
        await after_some_looks(volumes)
        assert not any(each.is_leader for each in cluster.rafts.values())
        volumes.mount("own")
        await serves_again(cluster)


async def test_a_node_stays_out_while_its_server_would_forget_writes(volumes, tmp_path):
    async with nodes(tmp_path, volumes) as cluster:
        volumes.mount("empty")
        await eventually(lambda: is_out(cluster.rafts["n1"]))
        volumes.mount("own", appendfsync="no")
        await after_some_looks(volumes)
        assert is_out(cluster.rafts["n1"])
        volumes.server.command("CONFIG", "SET", "appendfsync", "always")
        await serves_again(cluster)


async def test_a_requested_rejoin_goes_before_a_return(volumes, tmp_path):
    async with nodes(tmp_path, volumes, count=3) as cluster:
        raft = cluster.rafts["n1"]
        volumes.mount("empty")
        await eventually(lambda: is_out(raft))
        volumes.server.stop()
        DataFolder(cluster.folder("n1"), "n1")._request_rejoin([], "an operator wants it", None)
        await eventually(lambda: raft.fatal)
        volumes.mount("own")
        assert isinstance(raft.fatal, RestartToRejoin)
        assert not any("serves again" in each for each in damage_events(raft))


@pytest.mark.thorough
async def test_a_returned_store_has_no_say_after_another_has_replaced_it(volumes, tmp_path):
    *urls, elsewhere = (f"http://127.0.0.1:{port}" for port in free_ports(4))
    async with nodes(tmp_path, volumes, count=3, leader="n2", urls=urls) as cluster:
        old = cluster.rafts["n1"]
        volumes.mount("empty")
        await eventually(lambda: is_out(old))
        async with InFolders(tmp_path / "new", 1, urls=[elsewhere], settings=FAST) as other:
            new = await other.start("n1")
            words = ["-e", urls[1], "member", "rejoin", "n1", "--url", elsewhere, "--yes"]
            done = await asyncio.to_thread(CliRunner().invoke, cli, words)
            assert done.exit_code == 0, done.output
            await cluster.rafts["n2"].kv_put("later", b"")
            await eventually(lambda: new.kv_get("later"), ignoring=RaftError)
        await cluster.stop("n3")
        volumes.mount("own")
        await eventually(lambda: not is_out(old))
        with pytest.raises(RaftError):
            await cluster.rafts["n2"].kv_put("unacknowledged", b"", timeout=1.5)
        await eventually(lambda: not cluster.rafts["n2"].is_leader)
        assert not old.is_leader


async def test_a_node_that_waits_with_a_write_saves_its_state_and_stops(volumes, tmp_path, caplog):
    async with nodes(tmp_path, volumes) as cluster:
        raft = cluster.rafts["n1"]
        volumes.mount("empty")
        with pytest.raises(RaftError):
            await raft.kv_put("unacknowledged", b"", timeout=0.3)
        await eventually(lambda: is_out(raft))
        await cluster.snapshot(raft)
        caplog.clear()
        await cluster.stop("n1")
        assert "its log" not in caplog.text  # the stop has not waited for the write
        volumes.mount("own")
        await cluster.start("n1", options=volumes.urls("log"))
        await serves_again(cluster)


async def test_a_change_of_the_identity_waits_for_the_data_too(volumes, tmp_path):
    async with nodes(tmp_path, volumes) as cluster:
        raft = cluster.rafts["n1"]
        volumes.mount("empty")
        saving = asyncio.ensure_future(raft._identity.save_lease(777))
        await after_some_looks(volumes)
        assert not saving.done()
        volumes.mount("own")
        await saving
        await serves_again(cluster)
        await cluster.stop("n1")
        assert (await cluster.start("n1", options=volumes.urls("log")))._identity.current.largest_lease_ms == 777


async def test_a_check_of_the_log_purges_nothing_that_is_only_missing(volumes, tmp_path, monkeypatch):
    monkeypatch.setattr(file_watch, "LOOK_SECONDS", 0.5)
    for name in ("FIRST_CHECK_SECONDS", "CHECK_INTERVAL_SECONDS", "CHECK_RETRY_SECONDS"):
        monkeypatch.setattr(repair, name, 0.01)
    async with nodes(tmp_path, volumes) as cluster:
        raft = cluster.rafts["n1"]
        volumes.mount("empty")
        await eventually(lambda: is_out(raft))
        volumes.mount("own")
        await serves_again(cluster)
        assert raft.metrics().value.purged is None
        before = volumes.server.command("INFO", "commandstats").get("cmdstat_lrange")
        await eventually(lambda: volumes.server.command("INFO", "commandstats").get("cmdstat_lrange") != before)


async def test_a_node_that_has_lost_a_job_stops_for_a_restart_once_its_data_is_back(volumes, tmp_path):
    async def read_the_log():
        await raft._core.writer.storage.read(0, 1, 1)

    async with nodes(tmp_path, volumes) as cluster:
        raft = cluster.rafts["n1"]
        volumes.mount("empty")
        await eventually(lambda: is_out(raft))
        NodeAccess(raft).run_beside(read_the_log(), "reader")
        await after_some_looks(volumes)
        assert raft.fatal is None
        volumes.mount("own")
        assert "needs a restart" in str(await eventually(lambda: raft.fatal))


@pytest.mark.parametrize("loss", ["restart", "relaxed restart", "FLUSHDB"])
async def test_a_write_to_a_state_that_stays_lost_stops_the_node_and_a_start_rebuilds_it(volumes, tmp_path, loss):
    async with InFolders(tmp_path, 1, settings=FAST, may_fail=True) as cluster:
        waits = "timeout_ms=1s&loading_timeout_ms=" + ("1ms" if loss == "restart" else "1h")
        waits += "&durability=relaxed" if loss == "relaxed restart" else ""
        cluster.options["state_machine"] = f"redis-kv://127.0.0.1:{volumes.server.port}?{waits}"
        raft = await cluster.start("n1")
        await cluster.initialize()
        await cluster.write(5)
        volumes.server.command("FLUSHDB") if loss == "FLUSHDB" else volumes.mount("empty")
        with suppress(RaftError):
            await raft.kv_put("other", b"")
        assert "is empty" in str(await eventually(lambda: raft.fatal))
        await cluster.stop("n1")
        await cluster.start("n1")
        await serves_again(cluster)


@pytest.mark.parametrize("was_made", [False, True])
async def test_an_interrupted_write_is_made_once_and_before_any_other(volumes, store_at, was_made):
    store = store_at(volumes.server)
    batch = LogBatch(vote=VOTE, entries=entries(1, 3))
    async with store.opened() as log:
        await log.write(LogBatch(entries=entries(0, 1)))
        link = log._connection._link
        exchange = link.exchange

        async def lose_the_server(commands, timeout_s):
            link.exchange = exchange
            if was_made:
                await exchange(commands, timeout_s)
            volumes.mount("empty")
            raise ConnectionResetError

        link.exchange = lose_the_server
        for call in (lambda: log.write(batch), lambda: log.save_identity(IDENTITY), log.info):
            with pytest.raises(StoreLostWrites) as caught:
                await call()
            assert caught.value.reason == "data_missing"
        volumes.mount("own")
        await log.info()
        await log.save_identity(IDENTITY)
        await log.write(batch)
        await log.write(LogBatch(entries=entries(3, 4)))
    log = store.make()
    assert await log.open(store.context()) == IDENTITY
    assert await log.read_state() == LogState(VOTE, None, None, last(4))
    await log.close()


async def test_data_that_another_process_has_taken_over_is_not_back(volumes, store_at):
    store = store_at(volumes.server)
    async with store.opened() as log:
        await log.write(LogBatch(vote=VOTE))
        volumes.mount("empty")
        with pytest.raises(StoreLostWrites):
            await log.info()
        volumes.mount("own")
        store.data_dir = None
        async with store.opened("takeover=true"):
            with pytest.raises(StorageLocked):
                await log.info()
            with pytest.raises(StorageError):
                await log.write(LogBatch(entries=entries(0, 1)))


@pytest.mark.process
@pytest.mark.parametrize(("stores", "count"), [("log kv", 1), ("log kv", 3), ("log", 1), ("kv", 3)])
async def test_the_process_of_node_run_serves_again(volumes, tmp_path, stores, count):
    with RealCluster(tmp_path, count) as cluster:
        node = cluster.nodes["n1"]
        node.storage, node.machine = volumes.urls(stores).values()
        cluster.start()
        await cluster.started()
        await eventually(cluster.leader)
        cluster.at("n1", "kv", "put", "a", "1")
        volumes.mount("empty")
        await cluster.until(lambda: "is empty" in node.tail(), "n1 notices the loss")
        if count > 1:
            await eventually(lambda: cluster.at("n2", "kv", "put", "b", "1"), ignoring=AssertionError)
        volumes.mount("own")
        await eventually(lambda: cluster.at("n1", "health"), ignoring=AssertionError)
        cluster.at("n1", "kv", "put", "c", "1")
        for key in "ac":
            await eventually(
                partial(cluster.at, "n1", "kv", "get", key, "--consistency", "stale"), ignoring=AssertionError
            )
        cluster.check_alive()
        await cluster.stop("n1")
