"""The commands treat a database with a folder of its own as one thing."""

import asyncio
import errno
import shutil
import sqlite3
from contextlib import asynccontextmanager, closing
from itertools import pairwise

import pytest
from folder_machine import URL, Notes
from in_folders import FAST, HUB, POLICY, InFolders, flip
from live_folders import contents
from on_ports import OnPorts, command, printed
from waiting import eventually

from raftkit_cli.node import offline
from raftkit_cli.subcommands import storage
from raftkit_core.errors import RaftError, StorageError, StorageLocked, StoreLostWrites
from raftkit_core.offline import move
from raftkit_core.services.damage import file_watch
from raftkit_core.storage.data_folder import RestartToRejoin
from raftkit_core.types.log_id import index_of

pytestmark = pytest.mark.slow


@asynccontextmanager
async def with_a_note(root, count=1, **urls):
    """Yields a cluster whose n1 is stopped."""
    async with OnPorts(root, count, "initial_cluster", lambda node_id: {"state_machine": URL} | urls) as cluster:
        await cluster.start_all()
        await (await cluster.leader()).write("a note", timeout=30)
        assert await cluster.rafts["n1"].read(0, timeout=30) == ["a note"]
        await cluster.stop("n1")
        yield cluster


def on_n1(cluster, *words):
    return *words, "-c", cluster.file("n1")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("machine", "link", "kept"),
    [
        ("Notes", None, "n1/damaged-1/notes"),
        ("Outside", None, "disk-n1/damaged-1/notes"),
        pytest.param("Notes", "disk", "disk/damaged-1", marks=pytest.mark.needs("O_NOFOLLOW")),
    ],
)
async def test_a_rejoin_moves_the_whole_folder(raftkit, tmp_path, machine, link, kept):
    async with with_a_note(tmp_path, 3, state_machine=f"import:folder_machine:{machine}") as cluster:
        [folder] = tmp_path.glob("*n1/notes")
        before = contents(folder)
        if link:
            folder.symlink_to(folder.rename(tmp_path / link))
        await command(raftkit, *on_n1(cluster, "node", "rejoin", "--yes", "--timeout", "60s"))
        assert contents(tmp_path / kept) == before
        assert (await cluster.start("n1")).is_pristine


@pytest.mark.thorough
async def test_a_log_in_that_folder_goes_with_it(raftkit, tmp_path):
    def urls(node_id):
        log = tmp_path / f"disk-{node_id}/notes/log"
        return {"state_machine": "import:folder_machine:Outside", "storage": f"segments://{log.as_posix()}"}

    async with OnPorts(tmp_path, 3, "initial_cluster", urls) as cluster:
        await cluster.start_all()
        await (await cluster.leader()).write("a note", timeout=30)
        await cluster.stop("n1")
        before = contents(tmp_path / "disk-n1/notes")
        await command(raftkit, *on_n1(cluster, "node", "rejoin", "--yes", "--timeout", "60s"))
        assert contents(tmp_path / "disk-n1/damaged-1/notes") == before


@pytest.mark.thorough
async def test_an_automatic_rejoin_moves_the_whole_folder(tmp_path):
    async with OnPorts(tmp_path, 3, "join", lambda node_id: {"state_machine": URL}) as cluster:
        for node_id in cluster.ids:
            file = cluster.file(node_id)
            file.write_text(file.read_text().replace("[node]", "[node]\nrejoin_after_damage = true"))
        await cluster.start_all()
        leader = await cluster.initialize()
        await leader.set_autopilot(POLICY)
        await leader.write("a note", timeout=30)
        raft = await cluster.follower()
        assert await raft.read(0, timeout=30) == ["a note"]
        flip(table := next(raft.machine.tables.iterdir()))
        with pytest.raises(RaftError):
            await raft.read(0, timeout=30)
        assert isinstance(await eventually(lambda: raft.fatal, 40), RestartToRejoin)
        await cluster.stop(raft.id)
        assert (await cluster.start(raft.id)).machine.tables.exists()
        assert (cluster.folder(raft.id) / "damaged-1/notes/tables" / table.name).exists()


async def test_a_lost_folder_is_damage_even_if_its_files_had_other_names(tmp_path, monkeypatch):
    monkeypatch.setattr(file_watch, "LOOK_SECONDS", 0.1)
    async with InFolders(tmp_path, 1, state_machine=URL, join=[HUB + "/n1"], settings=FAST) as cluster:
        with monkeypatch.context() as earlier:
            earlier.setattr(Notes, "local_files", lambda self: [self.tables])
            raft = await cluster.start("n1", rejoin_after_damage=True)
            await cluster.initialize()
            raft.trigger().purge_log(last := (await raft.write("a note", timeout=30)).log_id.index)
            await raft.wait(30).metrics(lambda now: index_of(now.purged) >= last)
            await eventually(lambda: raft._identity.current.has_snapshot_in)
            await cluster.stop("n1")
        shutil.rmtree(tmp_path / "n1/notes")
        with pytest.raises(StoreLostWrites) as raised:
            await cluster.start("n1")
        assert raised.value.is_damage


@pytest.mark.thorough
async def test_verify_finds_damage_that_a_checkpoint_copies_and_its_hint_works(raftkit, tmp_path):
    async with with_a_note(tmp_path) as cluster:
        folder, verify = tmp_path / "n1/notes", on_n1(cluster, "storage", "verify")
        before = contents(folder)
        assert "is intact" in await printed(raftkit, *verify)
        assert contents(folder) == before
        flip(next(folder.glob("tables/*")))
        error = await command(raftkit, *verify, code=10)
        assert "a wrong checksum" in error["message"]
        assert "nothing is lost: move everything in" in error["hint"]
        folder.rename(tmp_path / "away")
        assert await (await cluster.start("n1")).read(0, timeout=30) == ["a note"]


@pytest.mark.thorough
async def test_verify_does_not_advise_to_move_a_folder_that_has_the_log(raftkit, tmp_path):
    async with with_a_note(tmp_path, storage="segments:notes/log") as cluster:
        flip(next(tmp_path.glob("n1/notes/tables/*")))
        assert "nothing is lost" not in (await command(raftkit, *on_n1(cluster, "storage", "verify"), code=10))["hint"]


@pytest.mark.parametrize(("error", "code"), [(Exception("Corruption"), 10), (NotImplementedError(), 0), (None, 0)])
@pytest.mark.thorough
async def test_verify_fails_if_the_digest_does_but_needs_none(raftkit, tmp_path, monkeypatch, error, code):
    def digest(self):
        if error is not None:
            raise error

    async with with_a_note(tmp_path) as cluster:
        monkeypatch.setattr(Notes, "digest", digest)
        assert ("Corruption" in await printed(raftkit, *on_n1(cluster, "storage", "verify"), code=code)) == bool(code)


@pytest.mark.thorough
async def test_verify_accepts_a_digest_that_would_write(raftkit, tmp_path, monkeypatch):
    def digest(self):
        with closing(sqlite3.connect(":memory:")) as cache:
            cache.executescript("PRAGMA query_only=1; CREATE TABLE digests(digest)")

    async with with_a_note(tmp_path) as cluster:
        monkeypatch.setattr(Notes, "digest", digest)
        assert "is intact" in await printed(raftkit, *on_n1(cluster, "storage", "verify"))


@pytest.mark.parametrize(
    ("error", "cause", "code"),
    [
        (TimeoutError(), None, 0),
        (StorageLocked("a backup holds it"), None, 0),
        (StorageError("cannot read"), ConnectionResetError(), 0),
        (OSError(errno.ENOSPC, "no space for sorting"), None, 0),
        (StorageError("cannot read"), OSError(errno.EIO, "a bad sector"), 10),
        (FileNotFoundError("a table"), None, 10),
        (*[StorageError("its own cause")] * 2, 10),
    ],
)
@pytest.mark.thorough
async def test_verify_takes_no_transient_error_for_damage(raftkit, tmp_path, monkeypatch, caplog, error, cause, code):
    def digest(self):
        raise error from cause

    async with with_a_note(tmp_path) as cluster:
        monkeypatch.setattr(Notes, "digest", digest)
        await printed(raftkit, *on_n1(cluster, "storage", "verify"), code=code)
        assert ("are not checked" in caplog.text) == (code == 0)


@pytest.mark.thorough
async def test_verify_shows_its_progress_in_the_state(raftkit, tmp_path, monkeypatch):
    async with with_a_note(tmp_path) as cluster:
        monkeypatch.setattr(offline, "TELL_EVERY_S", 0)
        monkeypatch.setattr(Notes, "digest", lambda self: asyncio.sleep(1.1))
        output = await printed(raftkit, *on_n1(cluster, "storage", "verify"))
        assert "state bytes: " in output
        assert "seconds of reading the rows: 1" in output


@pytest.mark.thorough
async def test_a_backup_of_a_stopped_node_awaits_its_checkpoint(raftkit, tmp_path):
    async with with_a_note(tmp_path) as cluster:
        raft = await cluster.start("n1")
        raft.trigger().purge_log(last := (await raft.write("another", timeout=30)).log_id.index)
        await raft.wait(30).metrics(lambda now: index_of(now.purged) >= last)
        await cluster.stop("n1")
        saved = await command(raftkit, *on_n1(cluster, "storage", "backup", tmp_path / "backup"))
        assert saved["snapshot"] is not None
        assert not list(tmp_path.glob("n1/notes/copy-*"))


def migration(cluster, source, target):
    return on_n1(cluster, "storage", "migrate", "--from", source, "--to", target, "--yes")


@pytest.mark.thorough
async def test_a_migration_into_the_folder_of_another_store_is_refused(raftkit, tmp_path):
    async with with_a_note(tmp_path) as cluster:
        before = contents(tmp_path / "n1")
        for target, *more in (
            ["sqlite:log/raft.db"],
            ["sqlite:log/raft.db", "--dry-run"],
            ["segments:log/new"],
            ["sqlite:notes/raft.db"],
            ["sqlite:snapshots/raft.db"],
            ["segments:log", "--to-data-dir", tmp_path / "n1/log/new"],
        ):
            error = await command(raftkit, *migration(cluster, "segments:log", target), *more, code=2)
            assert "belongs to another store" in error["message"]
            assert contents(tmp_path / "n1") == before
        await command(raftkit, *migration(cluster, "segments:log", "sqlite:raft.db"))
        await command(raftkit, *migration(cluster, "sqlite:raft.db", "sqlite:log/raft.db"), code=2)


@pytest.mark.thorough
async def test_stores_may_lie_side_by_side(raftkit, tmp_path):
    urls = ["segments:.", "sqlite:state/a.db", "sqlite:state/b.db", "segments:log", "segments:log2", "sqlite:c.db"]
    async with with_a_note(tmp_path, storage=urls[0]) as cluster:
        for source, target in pairwise(urls):
            await command(raftkit, *migration(cluster, source, target))


@pytest.mark.thorough
async def test_a_migration_that_an_older_release_has_begun_there_is_finished(raftkit, tmp_path, monkeypatch):
    async def interrupted(store):
        raise StorageError("interrupted")

    async with with_a_note(tmp_path) as cluster:
        words = migration(cluster, "segments:log", "sqlite:log/raft.db")
        with monkeypatch.context() as older:
            older.setattr(storage, "check_apart", lambda source, target: asyncio.sleep(0))
            older.setattr(move, "finish", interrupted)
            await command(raftkit, *words, code=10)
        await command(raftkit, *words)
