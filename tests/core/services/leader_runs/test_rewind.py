"""``history_bytes`` keeps the log, and ``raftkit snapshot rewind`` makes a snapshot of any moment in it."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from adapter_matrix import DURABLE, GENERATED, every_adapter, every_storage, on
from click.testing import CliRunner

from raftkit_cli.main import cli
from raftkit_core import Config, Node, Replicated, SnapshotPolicy, command, open_raft, query
from raftkit_core.testing.ports import free_ports

pytestmark = pytest.mark.slow


class Prices(Replicated, name="prices/1", run_on="all"):
    prices: dict[int, int]

    @command
    def put(self, item: int, price: int) -> None:
        self.prices[item] = price

    @query
    def all(self) -> dict[int, int]:
        return self.prices


class LeaderPrices(Prices, run_on="leader"):
    pass


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def store(adapters, folder):
    return "--id", "n1", "--data-dir", folder, "--storage", adapters.storage(folder)


def machine(kind):
    return "--state-machine", kind if isinstance(kind, str) else f"import:{__name__}:{kind.__name__}"


@asynccontextmanager
async def running(adapters, folder, kind, url="memory:back", history_bytes=0):
    policy = SnapshotPolicy.LogsSinceLast(10)
    config = Config(
        snapshot_policy=policy, max_in_snapshot_log_to_keep=0, purge_batch_size=1, history_bytes=history_bytes
    )
    async with open_raft(
        "n1", state_machine=kind, data_dir=folder, storage=adapters.storage(folder), network=url, config=config
    ) as raft:
        if raft.is_pristine:
            await raft.initialize({"n1": Node(url)})
        yield raft


async def raftkit(*arguments, fails=False):
    done = await asyncio.to_thread(CliRunner().invoke, cli, ["--yes", *map(str, arguments)])
    assert bool(done.exit_code) == fails, done.output
    return " ".join(done.output.split())


@asynccontextmanager
async def rewound(adapters, kind, index, *options):
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    await raftkit("snapshot", "rewind", "n1.backup", f"{index}.snapshot", "--until", index, *machine(kind), *options)
    await raftkit(
        "snapshot", "restore", f"{index}.snapshot", *store(adapters, f"copy{index}"), *machine(kind), "--network", url
    )
    async with running(adapters, f"copy{index}", kind, url) as raft:
        yield raft


@every_storage
@pytest.mark.parametrize("kind", [LeaderPrices, Prices])
@pytest.mark.thorough(unless="^Prices-segments$")
async def test_any_moment_of_the_history_can_be_restored(adapters, kind):
    moments, url = [], f"http://127.0.0.1:{free_ports(1)[0]}"
    async with running(adapters, "n1", kind, url, history_bytes=2**20) as raft, raft.open_session() as session:
        for count in range(40):
            await kind(session).put(count % 7, count)
            moments.append(((await raft.status()).applied, await kind(raft).all()))
        assert "The log goes back to index 0 on n1." in await raftkit("-e", url, "status")
    async with running(adapters, "n1", kind, url, history_bytes=2**15) as raft:
        for count in range(20):
            await kind(raft).put(0, count)
    await raftkit("storage", "backup", "n1.backup", *store(adapters, "n1"), *machine(kind))
    for index, prices in moments[::19]:
        async with rewound(adapters, kind, index) as copy:
            assert await kind(copy).all() == prices


@on(*sorted({*DURABLE} - {GENERATED}), without_scaffolds="a rewind needs a machine in memory with the same snapshots")
@pytest.mark.thorough
async def test_a_purged_log_needs_a_snapshot_that_it_reaches(adapters):
    url, saved = f"http://127.0.0.1:{free_ports(1)[0]}", {5: "early", 70: "fitting", 90: "late"}
    async with running(adapters, "n1", adapters.machine(), url, history_bytes=50_000) as raft:
        indexes = []
        for count in range(100):
            indexes.append((await raft.kv_put("key", bytes([count]) * 1000)).revision)
            if count in saved:
                await raftkit("-e", url, "snapshot", "save", saved[count])
    await raftkit("storage", "backup", "n1.backup", *store(adapters, "n1"), *machine(adapters.machine()))
    for index, options, problem in [
        (indexes[80], (), "name a saved snapshot with an index from"),
        (indexes[80], ("--snapshot", "early"), "early has the index"),
        (indexes[80], ("--snapshot", "late"), "late has the index"),
        (indexes[80], machine(Prices), "holds the state machine kv/1"),
        (indexes[80], machine(adapters.machine()), "which a replay would overwrite"),
        (indexes[80], machine("office:Office"), "for a class write import:MODULE:CLASS"),
        (indexes[10], ("--snapshot", "early"), "goes back only to index"),
        (1000, (), "committed only up to index"),
    ]:
        assert problem in await raftkit(
            "snapshot", "rewind", "n1.backup", "out", "--until", index, *options, fails=True
        )
    async with rewound(adapters, "kv", indexes[80], "--snapshot", "fitting") as copy:
        assert (await copy.kv_get("key")).value == bytes([80]) * 1000


@every_adapter
@pytest.mark.thorough(keep_one_in=5)
async def test_the_history_keeps_its_size_across_restarts(adapters):
    for count in (150, 40, 40):
        async with running(adapters, "n1", adapters.machine(), history_bytes=100_000) as raft:
            for _ in range(count):
                await raft.kv_put("key", bytes(1000))
            async with asyncio.timeout(10):
                while (status := await raft.status()).applied - (status.purged or 0) > 115:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            assert status.applied - status.purged > 88
