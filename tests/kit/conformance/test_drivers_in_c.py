"""The kit sees a missing sync in real drivers that are written in C. These adapters have only what its case calls."""

import msgspec
import pytest

from raftkit_core.state_machine.interface import MsgspecCodec, RaftStateMachine
from raftkit_core.storage.memory import MemoryDisk, MemoryLogStorage
from raftkit_core.testing import LogStorageConformance, StateMachineConformance
from raftkit_core.testing.conformance import dirty_pages
from raftkit_core.testing.run_kit import run_kit

lmdb, rocksdict = pytest.importorskip("lmdb"), pytest.importorskip("rocksdict")
pytestmark = pytest.mark.slow


class LmdbLog(MemoryLogStorage):
    def __init__(self, folder, options):
        super().__init__(MemoryDisk("n1"))
        self.env = lmdb.open(str(folder / "log"), **options)

    def write(self, batch):
        with self.env.begin(write=True) as transaction:
            for entry in batch.entries:
                transaction.put(entry.index.to_bytes(8), entry.payload)
            if batch.vote is not None:
                transaction.put(b"vote", msgspec.msgpack.encode(batch.vote))

    async def close(self):
        self.env.close()


class RocksMachine(RaftStateMachine):
    name, durable, codec = "rocks/1", True, MsgspecCodec(int, int)
    restore = None

    def __init__(self, folder, mode):
        self.folder, self.mode = folder, mode
        self.options = rocksdict.WriteOptions()
        self.options.sync = mode != "default"

    async def open(self, context):
        self.db = rocksdict.Rdict(str(self.folder / "state"))

    def apply(self, batch):
        results, writes = [entry.command for entry in batch.entries], rocksdict.WriteBatch()
        for key, value in batch.seal(results):
            writes.put(key, value)
        self.db.write(writes, self.options)
        return results

    async def snapshot(self):
        yield b""

    def defer_syncs(self):
        async def sync():
            self.db.flush_wal(self.mode == "deferred")

        self.options.sync = False
        return sync if self.mode.startswith("deferred") else None

    async def close(self):
        self.db.close()


def outcomes(kit, hooks):
    results = run_kit(type("Kit", (kit,), hooks), only=lambda name: "unwritten_page" in name)
    if any("needs Linux 6.5" in result.text for result in results):
        pytest.skip("not applicable: this kernel or file system does not count dirty pages")
    assert all("is not synced" in result.text for result in results if result.outcome == "failed"), results
    return [result.outcome for result in results]


@pytest.mark.parametrize(
    ("options", "outcome"),
    [
        ({}, "passed"),
        ({"sync": False}, "failed"),
        ({"metasync": False}, "failed"),
        ({"writemap": True}, "passed"),
        ({"writemap": True, "sync": False}, "failed"),
    ],
    ids=str,
)
def test_a_log_in_lmdb(options, outcome):
    hooks = {"opener": lambda self: lambda: LmdbLog(self.folder, options)}
    assert outcomes(LogStorageConformance, hooks) == [outcome, outcome]


@pytest.mark.parametrize(
    ("mode", "expected"),
    [
        ("default", ["failed", "skipped"]),
        ("synced", ["passed", "skipped"]),
        ("deferred", ["passed", "passed"]),
        ("deferred for ever", ["passed", "failed"]),
    ],
)
def test_a_state_machine_in_rocksdb(mode, expected):
    hooks = {
        "opener": lambda self: lambda: RocksMachine(self.folder, mode),
        "commands": lambda self, count: [1] * count,
    }
    assert outcomes(StateMachineConformance, hooks) == expected


def test_an_older_kernel_leaves_the_case_not_shown_even_in_a_strict_kit(monkeypatch):
    monkeypatch.setattr(dirty_pages, "_CACHESTAT", 9999)
    hooks = {"opener": lambda self: lambda: LmdbLog(self.folder, {"sync": False}), "strict": True}
    results = run_kit(type("Kit", (LogStorageConformance,), hooks), only=lambda name: "unwritten_page" in name)
    assert [(each.outcome, each.text[:10]) for each in results] == [("skipped", "not shown:")] * 2
