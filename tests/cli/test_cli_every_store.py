"""Each loss of ``damage.md``, on each durable log and state machine. The node gives the true answer or an error, its
health tells the truth, and ``node rejoin`` rescues it. ``test_every_file.py`` harms single files in further ways."""

import os
import re
import sqlite3
from contextlib import closing, suppress

import pytest
from adapter_matrix import every_adapter, on
from in_folders import damage_events, flip, value_of
from live_folders import copy_folder
from on_ports import command, on_ports
from waiting import eventually

from raftkit_core.admin.health import why_not_stop
from raftkit_core.errors import RaftError
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.damage import file_watch, leaving, repair

NOT_NOTICED = {
    ("fresh-kv", "changed_value"): "its author's rows have no checksums, so only a comparison of states finds it",
}
NOTICED_LATE = {("sqlite-kv", "changed_value"): "SQLite answers from its cache, which has the true value"}
OLD_VALUE = b"<value 7>"


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    for module, names in {
        file_watch: "LOOK_SECONDS IDLE_LOOK_SECONDS",
        leaving: "ASK_AGAIN_SECONDS",
        repair: "FIRST_CHECK_SECONDS CHECK_INTERVAL_SECONDS REPAIR_RETRY_SECONDS BUSY_PAUSE_SECONDS",
    }.items():
        for name in names.split():
            monkeypatch.setattr(module, name, 0.1)


class InFiles:
    def __init__(self, adapter, is_state):
        self.paths = sorted(adapter.local_files())
        self.is_state = is_state

    def save(self):
        self.saved = {path: path.read_bytes() for path in self.paths if path.exists()}

    def all_gone(self):
        for path in self.paths:
            path.unlink(missing_ok=True)

    def first_part_gone(self):
        self.paths[0].unlink()

    def last_part_gone(self):
        self.paths[-1].unlink(missing_ok=True)

    def older_copy(self):
        """As ``.restore`` of the sqlite3 shell does it, or as ``rsync`` does."""
        for path, content in self.saved.items():
            (copy := path.with_name("copy")).write_bytes(content)
            if not self.is_state:
                os.replace(copy, path)
            elif path.suffix == ".db":
                with closing(sqlite3.connect(copy)) as source, closing(sqlite3.connect(path)) as target:
                    source.backup(target)

    def older_database(self):
        """As ``cp`` does it, and the ``-wal`` file is overlooked."""
        (path,) = (path for path in self.saved if path.suffix == ".db")
        path.write_bytes(self.saved[path])

    def changed_value(self):
        for path in filter(os.path.exists, self.paths):
            for found in re.finditer(OLD_VALUE, path.read_bytes()):
                flip(path, found.start())


class InRedis:
    def __init__(self, server):
        self.server = server

    def save(self):
        self.saved = {key: self.server.command("DUMP", key) for key in sorted(self.server.command("KEYS", "*"))}

    def all_gone(self):
        self.server.command("FLUSHDB")

    def first_part_gone(self):
        assert self.server.command("DEL", min(self.saved))

    def last_part_gone(self):
        assert self.server.command("DEL", max(self.saved))

    def older_copy(self):
        for key, content in self.saved.items():
            self.server.command("RESTORE", key, 0, content, "REPLACE")

    def changed_value(self):
        command, key = self.server.command, min(self.saved)
        is_log = key.endswith(b":log")
        for at, blob in enumerate(command("LRANGE", key, 0, -1)) if is_log else command("HGETALL", key).items():
            command("LSET" if is_log else "HSET", key, at, blob.replace(OLD_VALUE, b"<value 8>"))


async def is_whole(cluster):
    """Whether n1 answers. What it answers must be true."""
    raft, answers = cluster.rafts["n1"], 0
    for number in 7, cluster.written - 1:
        with suppress(RaftError):
            assert (await raft.kv_get(f"k{number}", timeout=0.5)).value == value_of(number)
            answers += 1
    with suppress(RaftError):
        assert len(await raft.kv_list("k", timeout=0.5)) == cluster.written
        assert (await raft.list_places()).held == 1
        answers += 1
    return answers == 3


async def verdict(cluster):
    async def look():
        raft = cluster.rafts["n1"]
        has_answered = await is_whole(cluster)
        if raft.fatal is not None:
            return "stopped"
        if why_not_stop(await cluster.status(), "n2") is None:
            return has_answered and "healthy"
        return (
            NodeAccess(raft).vitals().damaged or raft.metrics().value.needs_rejoin or raft.is_pristine
        ) and "unhealthy"

    return await eventually(look)


async def verdict_after_a_start(cluster):
    try:
        raft = await cluster.start("n1")
    except RaftError:
        return "stopped"

    async def is_checked():
        return raft.fatal or damage_events(raft) or (await raft.status()).files_checked_at_ms

    await eventually(is_checked)
    return await verdict(cluster)


@every_adapter
@pytest.mark.parametrize("harm", ["all_gone", "first_part_gone", "last_part_gone", "older_copy", "changed_value"])
@pytest.mark.parametrize("state", ["running", "stopped"])
@pytest.mark.thorough(unless=r"^running-all_gone-redis-7\.0\.15\+redis-kv$")
async def test_a_loss_gives_no_wrong_answer_and_is_healed(raftkit, tmp_path, adapters, harm, state):
    if reason := NOT_NOTICED.get((adapters.machine(), harm)):
        pytest.skip(f"not applicable to the scaffold: {reason}")
    await suffer(raftkit, tmp_path, adapters, harm, state)


@on("sqlite", "sqlite+sqlite-kv", without_scaffolds="they lack this check, as damage.md says")
@pytest.mark.parametrize("state", ["running", "killed"])
@pytest.mark.thorough
async def test_an_older_database_under_a_newer_wal_is_noticed_and_healed(raftkit, tmp_path, adapters, state):
    assert await suffer(raftkit, tmp_path, adapters, "older_database", state) != "healthy"


async def suffer(raftkit, tmp_path, adapters, harm, state):
    """Harm n1 and heal it. Returns the verdict in between."""
    is_state = adapters.machine() != "kv"
    urls = {"state_machine": adapters.machine()} if is_state else {"storage": adapters.storage()}
    async with on_ports(tmp_path, urls=lambda node_id: urls if node_id == "n1" else {}) as cluster:
        raft = cluster.rafts["n1"]
        await (lock := cluster.rafts["n2"].lock("held")).acquire()
        await raft.kv_get("k0")
        adapter = raft.machine if is_state else raft._adapters.storage
        store = InRedis(adapters.servers["n1"]) if adapters.servers else InFiles(adapter, is_state)
        await cluster.stop("n1")
        store.save()
        raft = await cluster.start("n1")
        await cluster.write(20)
        if harm == "older_database":  # the -wal file has all that the copy lacks, until a checkpoint
            await cluster.stop("n1")
            raft = await cluster.start("n1")
            await cluster.write(1)
        assert await verdict(cluster) == "healthy"
        assert not damage_events(raft)

        if state == "running":
            getattr(store, harm)()
            if harm != "changed_value" or not is_state:  # only a read meets that
                await eventually(lambda: damage_events(raft))
            found = await verdict(cluster)
            if not is_state:
                rescued = tmp_path / "rescued"
                await command(raftkit, "snapshot", "save", rescued, "--stale", "--node", "n1", at=cluster.address("n1"))
                assert all(value_of(number) in rescued.read_bytes() for number in range(cluster.written))
            if found == "healthy":
                await cluster.stop("n1")
                found = await verdict_after_a_start(cluster)
                assert found == "healthy" or (adapters.machine(), harm) in NOTICED_LATE
        else:
            left = copy_folder(cluster.folder("n1"), tmp_path / "killed") if state == "killed" else None
            await cluster.stop("n1")
            if left:
                copy_folder(left, cluster.folder("n1"))
            getattr(store, harm)()
            if left:
                assert "older state" in str(
                    await command(raftkit, "storage", "verify", "-c", cluster.file("n1"), code=10)
                )
            found = await verdict_after_a_start(cluster)

        if found != "healthy":
            await cluster.stop(*cluster.rafts.keys() & {"n1"})
            await command(raftkit, "node", "rejoin", "-c", cluster.file("n1"), "--yes", "--timeout", "60s")
            await cluster.start("n1")
            await command(raftkit, "member", "rejoin", "n1", "--yes", at=cluster.address((await cluster.leader()).id))
        await cluster.write(1)
        await eventually(lambda: is_whole(cluster))
        await lock.release()
        return found
