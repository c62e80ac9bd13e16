"""A customer's machines with the start line of "Ship a program": real data folders, in virtual time."""

import asyncio
import os
import shutil
from contextlib import AsyncExitStack, suppress
from random import Random

from raftkit_core import AutopilotPolicy, Config, Node, Replicated, command, migration, open_raft, query
from raftkit_core.errors import Fatal, RaftError
from raftkit_core.network.memory import MemoryHub
from raftkit_core.storage.segments import log_storage
from raftkit_core.testing.virtual_time import VirtualClock

HUB = "memory:site"
THREE = "n1 n2 n3"
QUICK = AutopilotPolicy(stable_after_ms=1000, replace_after_ms=4000)
SLOW_HEARTBEAT = {
    "heartbeat_interval_ms": 200,
    "leader_lease_ms": 500,
    "election_timeout_min_ms": 500,
    "election_timeout_max_ms": 1000,
}


class Notes(Replicated, name="notes/1"):
    notes: dict[str, str]

    @command
    def put(self, key: str, text: str) -> None:
        self.notes[key] = text

    @query
    def get(self, key: str) -> str | None:
        return self.notes.get(key)


class Counted(Notes, name="notes/1"):
    """A release that only adds a type."""

    count: int


class Shouting(Notes, name="notes/1"):
    """Its migration is wrong, but raises nothing."""

    @migration(1, each="notes")
    def shout(self, key: str) -> None:
        self.notes[key] = self.notes[key][:1].upper()


class Picky(Notes, name="notes/1"):
    @migration(1, each="notes")
    def check(self, key: str) -> None:
        if self.notes[key] == "old":
            raise ValueError("too old")


class _Inline:
    """Takes the place of the segment log's thread, for which virtual time would not wait."""

    def __init__(self, store):
        self.store = store

    def run(self, method, arguments):
        return asyncio.get_running_loop().run_in_executor(None, method, self.store, *arguments)

    async def close(self):
        await self.run(type(self.store).close, ())


def without_threads(monkeypatch):
    """Also skips the syncs, which only a power cut needs."""
    monkeypatch.setattr(log_storage, "_StoreThread", _Inline)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    monkeypatch.setattr(os, "fdatasync", lambda descriptor: None)


def fill_disk(monkeypatch, folder):
    real = shutil.disk_usage
    monkeypatch.setattr(
        shutil, "disk_usage", lambda path: real(path)._replace(free=0) if path == folder else real(path)
    )


def files_of(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and "lock" not in path.name}


class Site(AsyncExitStack):
    def __init__(self, folder, seed=0):
        super().__init__()
        self.folder = folder
        self.random = Random(seed)
        self.running = {}
        self.push_async_callback(self.stop)

    @property
    def hub(self):
        return MemoryHub.named("site")

    def line(self, name, listed=THREE, machine=Notes, settings=(), **more):
        options = {"data_dir": self.folder / name, "autopilot": QUICK, "clock": VirtualClock()} | more
        return open_raft(
            name,
            network=HUB,
            initial_cluster={each: Node(f"{HUB}/{each}") for each in listed.split()},
            state_machine=machine,
            config=Config(**SLOW_HEARTBEAT, **dict(settings)),
            entropy=Random(self.random.random()),
            **options,
        )

    async def start(self, names, listed=THREE, machine=Notes, **more):
        for name in names.split():
            self.running[name] = await self.line(name, listed, machine, **more)
        return self.running[name]

    async def stop(self, names=None, *, kill=False):
        for name in list(self.running) if names is None else names.split():
            if (raft := self.running.pop(name, None)) is not None:
                if kill:
                    raft.fail(Fatal("killed"))
                await raft.shutdown()

    async def lose(self, names):
        await self.stop(names, kill=True)
        for name in names.split():
            shutil.rmtree(self.folder / name, ignore_errors=True)

    async def with_backup(self, listed=THREE, **more):
        """Leave stopped machines on which the note "a" is "new", and return a backup in which it is "old"."""
        raft = await self.start(listed, listed, **more)
        await Notes(raft, timeout=30).put("a", "old")
        await raft.admin.backup(file := self.folder / "old.snapshot")
        await Notes(raft).put("a", "new")
        assert await self.served() == "new"
        while more.get("backups") and not any(more["backups"].glob("*.snapshot")):  # noqa: ASYNC110
            await asyncio.sleep(1)
        await self.stop()
        return file

    async def writers(self, seconds=3):
        """The ids of the clusters that accept a write."""

        async def cluster_of(raft):
            with suppress(RaftError):
                await Notes(raft, timeout=seconds).put("probe", "")
                return raft.cluster_id

        return set(await asyncio.gather(*map(cluster_of, self.running.values()))) - {None}

    async def served(self, machine=Notes, key="a"):
        """Wait until the running machines are one healthy cluster, and return a note that all of them have."""
        for _ in range(60):
            health = await next(iter(self.running.values())).admin.health()
            if health and len(health.cluster.members) == len(self.running):
                break
            await asyncio.sleep(1)
        assert health, (health.message, [each.joining for each in self.running.values()])
        (text,) = {await machine(each, timeout=30).get(key) for each in self.running.values()}
        assert len({each.cluster_id for each in self.running.values()}) == 1
        return text
