"""``sqlite:`` across processes: the lock, killed processes, and programs that fail with a store open."""

import asyncio
import os
import random
import sqlite3
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

from raftkit_core.errors import IdentityError, StorageCorrupt, StorageLocked
from raftkit_core.storage.interface import LogBatch
from raftkit_core.storage.lock import service_in
from raftkit_core.testing.conformance.log_storage import context, entries, opened, read_all, vote, write
from raftkit_sqlite import SqliteLogStorage

pytestmark = pytest.mark.slow

PRELUDE = """
import asyncio, os, sys
from pathlib import Path
from raftkit_core.errors import *
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing.conformance.log_storage import *
from raftkit_core.types.log_id import index_of
from raftkit_sqlite import SqliteLogStorage

storage = SqliteLogStorage(sys.argv[1])
"""


def start(tmp_path: Path, body: str, *arguments: str) -> subprocess.Popen[str]:
    script = tmp_path / "program.py"
    script.write_text(PRELUDE + textwrap.dedent(body))
    return subprocess.Popen(
        [sys.executable, str(script), str(tmp_path / "n1.db"), *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


HOLD = """
async def main():
    await storage.open(context())
    print(os.getpid(), flush=True)
    sys.stdin.read()
    await storage.close()

asyncio.run(main())
"""


@pytest.mark.thorough
def test_a_second_process_is_refused_at_once_and_told_node_process_and_host(tmp_path: Path, monkeypatch) -> None:
    busy_timeouts = []

    def connect(database, timeout=5.0, connect=sqlite3.connect, **options):
        if "n1.db" in str(database):
            busy_timeouts.append(timeout)
        return connect(database, timeout=timeout, **options)

    monkeypatch.setattr(sqlite3, "connect", connect)
    with start(tmp_path, HOLD) as holder:
        assert holder.stdout is not None
        assert holder.stdin is not None
        pid = holder.stdout.readline().strip()
        storage = SqliteLogStorage(tmp_path / "n1.db")

        async def refused(node_id: str = "n1") -> StorageLocked:
            with pytest.raises(StorageLocked) as error:
                await storage.open(context(node_id))
            return error.value

        error = asyncio.run(refused())
        assert not any(busy_timeouts), "SQLite would wait for the lock"
        assert f"node n1, process {pid} on {os.uname().nodename}" in error.message
        stop = "if it is a command such as raftkit recover, let it end; else "
        stop += f"stop that process first (kill {pid} on {os.uname().nodename})"
        assert error.hint == stop
        assert asyncio.run(refused("n2")).hint == f"{stop}, or give this node a data folder of its own"
        holder.stdin.close()
        assert holder.wait(60) == 0


@pytest.mark.parametrize(
    ("cgroups", "service"),
    [
        ("0::/system.slice/raftkit.service\n", "raftkit"),
        ("2:cpu:/\n1:name=systemd:/system.slice/system-raftkit.slice/raftkit@n1.service\n0::/\n", "raftkit@n1"),
        ("0::/user.slice/user-1000.slice/session-3.scope\n", None),
        ("0::/system.slice/docker-1f2e.scope\n", None),
    ],
)
def test_the_service_of_a_process_is_known_by_its_control_group(cgroups: str, service: str | None) -> None:
    assert service_in(cgroups) == service


async def test_a_refused_second_opener_leaves_the_locks_of_the_first(tmp_path: Path) -> None:
    """Closing any handle on a file drops all POSIX locks of the process on that file, so the second opener must not
    open the database file."""
    path = tmp_path / "n1.db"
    look = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('SELECT * FROM log')"
    async with opened(lambda: SqliteLogStorage(path)) as storage:
        await write(storage, LogBatch(vote=vote(1)))
        with pytest.raises(StorageLocked):
            await SqliteLogStorage(path).open(context())
        other = await asyncio.create_subprocess_exec(sys.executable, "-c", look, path, stderr=subprocess.PIPE)
        _, errors = await other.communicate()
    assert b"database is locked" in errors


async def test_the_claim_of_a_killed_process_is_taken_over(tmp_path: Path) -> None:
    with start(tmp_path, HOLD) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        holder.kill()
        holder.wait(60)
    async with opened(lambda: SqliteLogStorage(tmp_path / "n1.db")):
        pass


async def kill_a_writer(tmp_path: Path) -> None:
    """Leave a store whose last confirmed entries are in its write-ahead log."""
    body = """
        async def main():
            await storage.open(context())
            await storage.save_identity(identity())
            await write(storage, LogBatch(vote=vote(1), entries=entries(1, 0, 5)))
            print("written", flush=True)
            sys.stdin.read()

        asyncio.run(main())
        """
    with start(tmp_path, body) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "written\n"
        holder.kill()
        holder.wait(60)
    assert (tmp_path / "n1.db-wal").stat().st_size


@pytest.mark.claim("fault-D15")
async def test_a_removed_write_ahead_log_is_detected(tmp_path: Path) -> None:
    """SQLite would open the rest without an error. Confirmed writes are gone, so the store must refuse (fault D15)."""
    await kill_a_writer(tmp_path)
    wal = tmp_path / "n1.db-wal"
    kept = wal.read_bytes()
    wal.unlink()
    for _ in range(2):  # the second open is refused too
        with pytest.raises(StorageCorrupt, match=r"n1\.db-wal is missing"):
            await SqliteLogStorage(tmp_path / "n1.db").open(context())
    wal.write_bytes(kept)
    async with opened(lambda: SqliteLogStorage(tmp_path / "n1.db")) as storage:
        assert await read_all(storage, 0, 5) == entries(1, 0, 5)
    assert wal.read_bytes() == b""
    wal.unlink()
    async with opened(lambda: SqliteLogStorage(tmp_path / "n1.db")):
        pass  # after a clean close no write-ahead log is expected


async def test_a_write_ahead_log_emptied_by_another_program_is_refused_with_a_remedy(tmp_path: Path) -> None:
    """Opening a crashed store in the sqlite3 shell checkpoints and removes the write-ahead log.

    The files do not show that, so the refusal must explain it: an intact store must not look lost.
    """
    await kill_a_writer(tmp_path)
    shell = sqlite3.connect(tmp_path / "n1.db")
    shell.execute("SELECT count(*) FROM log").fetchall()
    shell.close()
    with pytest.raises(StorageCorrupt, match="unless another program has opened") as raised:
        await SqliteLogStorage(tmp_path / "n1.db").open(context())
    assert "delete n1.db.lock" in raised.value.hint
    (tmp_path / "n1.db.lock").unlink()
    async with opened(lambda: SqliteLogStorage(tmp_path / "n1.db")) as storage:
        assert await read_all(storage, 0, 5) == entries(1, 0, 5)


@pytest.mark.claim("fault-D15")
@pytest.mark.thorough
async def test_the_write_ahead_log_of_another_store_is_refused(tmp_path: Path) -> None:
    """SQLite accepts the foreign write-ahead log. The checksums of its rows include their owning node, so raftkit
    detects it (fault D15)."""
    here, there = tmp_path / "here", tmp_path / "there"
    for folder in (here, there):
        folder.mkdir()
        await kill_a_writer(folder)
    async with opened(lambda: SqliteLogStorage(here / "n1.db")):
        pass
    body = (there / "n1.db-wal").read_bytes()
    other = tmp_path / "n2.db"
    async with opened(lambda: SqliteLogStorage(other), context("n2")) as storage:
        await write(storage, LogBatch(vote=vote(9, "n2"), entries=entries(9, 0, 2)))
    other.with_name("n2.db-wal").write_bytes(body)
    with pytest.raises((StorageCorrupt, IdentityError)):
        await SqliteLogStorage(other).open(context("n2"))


@pytest.mark.parametrize(
    "end",
    [
        "raise RuntimeError('the application failed')",
        "sys.exit(3)",
        "return",
        "asyncio.create_task(write(storage, LogBatch(entries=entries(1, 1, 5000)))); await asyncio.sleep(0); 1 / 0",
    ],
)
@pytest.mark.thorough(unless="end3")
def test_a_program_exits_although_a_store_is_still_open(tmp_path: Path, end: str) -> None:
    body = """
        async def main():
            await storage.open(context())
            await write(storage, LogBatch(entries=entries(1, 0, 1)))
            print("open", flush=True)
            END

        asyncio.run(main())
        """
    with start(tmp_path, body.replace("END", end)) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "open\n"
        assert (program.wait(60) == 0) == (end == "return")  # no thread of the store keeps the process alive


@pytest.mark.skipif(sys.platform == "win32", reason="needs RLIMIT_FSIZE")
def test_a_file_size_limit_kills_the_handle_and_loses_nothing_confirmed(tmp_path: Path) -> None:
    body = """
        import resource

        async def main():
            await storage.open(context())
            await write(storage, LogBatch(vote=vote(1), entries=entries(1, 0, 10)))
            resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, 200_000))
            last = 9
            try:
                while True:
                    await write(storage, LogBatch(entries=entries(1, last + 1, last + 11, b"x" * 1000)))
                    last += 10
            except StorageError as error:
                assert error.subject == "log", error
            try:
                await write(storage, LogBatch(vote=vote(2)))
            except StorageError:
                print(last, flush=True)
            await storage.close()

        asyncio.run(main())
        """
    with start(tmp_path, body) as program:
        output, errors = program.communicate(timeout=120)
    assert program.returncode == 0, errors
    last = int(output)

    async def check() -> None:
        async with opened(lambda: SqliteLogStorage(tmp_path / "n1.db")) as storage:
            state = await storage.read_state()
            assert state.vote is not None
            assert state.vote.term == 1
            assert state.last_log_id is not None
            assert state.last_log_id.index >= last

    asyncio.run(check())


def test_finding_the_plugin_loads_no_driver() -> None:
    code = (
        "import sys, raftkit_sqlite.plugin, raftkit_sqlite; "
        "print(sorted({'sqlite3', 'aiosqlite', 'asyncio', 'msgspec'} & set(sys.modules)))"
    )
    output = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=120
    ).stdout
    assert output.strip() == "[]"


WRITER = """
async def main():
    rng = __import__("random").Random(int(sys.argv[2]))
    await storage.open(context())
    state = await storage.read_state()
    last, term = index_of(state.last_log_id), 1 + (state.vote.term if state.vote else 0)
    while True:
        count = rng.choice((1, 7, 64))
        made = [entry(term, i, b"%d" % i * rng.randrange(40)) for i in range(last + 1, last + 1 + count)]
        purge = log_id(term, max(last - 200, 0)) if rng.random() < 0.05 and last > 400 else None
        last += count
        await write(storage, LogBatch(vote(term), purge_upto=purge, entries=made, committed=log_id(term, last)))
        print(term, last, flush=True)
        term += 1

asyncio.run(main())
"""


@pytest.mark.claim("fault-D4")
@pytest.mark.process
@pytest.mark.timeout(180)
def test_twenty_kills_lose_no_confirmed_batch(tmp_path: Path) -> None:
    rng = random.Random(7)
    total = 0
    for kill in range(20):
        with start(tmp_path, WRITER, str(kill)) as writer:
            assert writer.stdout is not None
            first = writer.stdout.readline()
            assert first or writer.stderr is None, writer.stderr.read()
            time.sleep(rng.uniform(0, 0.15))
            writer.kill()
            confirmed = writer.stdout.read().splitlines()
            writer.wait(10)
        lines = [line.split() for line in confirmed if len(line.split()) == 2]
        if not lines:
            continue
        total += len(lines)
        term, last = int(lines[-1][0]), int(lines[-1][1])
        asyncio.run(_check(tmp_path / "n1.db", term, last))
    assert total > 100


async def _check(path: Path, term: int, last: int) -> None:
    async with opened(lambda: SqliteLogStorage(path)) as storage:
        state = await storage.read_state()
        assert state.vote is not None
        assert state.last_log_id is not None
        assert state.vote.term >= term
        assert state.last_log_id.index >= last
        # One more batch may have become durable without being confirmed. Its vote and its entries must then both be
        # present.
        assert state.last_log_id.term == state.vote.term
        assert state.committed == state.last_log_id
        first = 0 if state.last_purged is None else state.last_purged.index + 1
        found = await read_all(storage, first, state.last_log_id.index + 1)
        assert [item.index for item in found] == list(range(first, state.last_log_id.index + 1))
