"""The stores of ``awkward_values.py`` open whole, whichever Python has written them. CI runs this on each Python."""

import tarfile
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from archives import extract
from awkward_values import ROUNDS, STORES, Peer, build_snapshot, content_after, mapped, opened, play_round

from raftkit_core.errors import ReplayDiffers

ARCHIVES = {path.name.removesuffix(".tar.gz"): path for path in sorted(Path(__file__).with_name("pythons").iterdir())}
OLDEST = "0.1.23-on-3.11"


def unpacked(archive, name, folder):
    with tarfile.open(ARCHIVES[archive]) as files:
        extract(files, folder, prefix=name)
    return folder / name


@asynccontextmanager
async def running(name, folder):
    """Yield the nodes. At the end, they must have the same outcomes and the same state, without any alarm."""
    kind, ids = STORES[name]
    async with AsyncExitStack() as stack:
        rafts = [await stack.enter_async_context(opened(kind, folder, node_id)) for node_id in ids]
        yield rafts
        for raft in rafts:
            await raft.read(lambda _: None, timeout=60)
        statuses = [await raft.status(digest=True) for raft in rafts]
        index = min(status.applied for status in statuses)
        assert len({raft._core.worker.history.hash_at(index) for raft in rafts}) == 1
        assert len({status.digest for status in statuses}) == 1
        assert [status.diverged for status in statuses] == [[]] * len(ids)


@pytest.mark.parametrize(
    ("archive", "name"),
    [(archive, name) for archive in ARCHIVES for name in STORES if (archive, name) != (OLDEST, "every-node-killed")],
)
async def test_a_store_opens_takes_commands_and_opens_again(archive, name, tmp_path):
    folder = unpacked(archive, name, tmp_path)
    kind, _ = STORES[name]
    async with running(name, folder) as rafts:
        for raft in rafts:
            assert await kind(raft, timeout=60).content() == content_after(ROUNDS)
        awkward = kind(rafts[0], timeout=60)
        has_found_timer = await play_round(awkward, ROUNDS)
        # A command that every node runs must do what it does on 0.1.24, which does not find that timer either.
        assert has_found_timer == ((archive, name) != (OLDEST, "every-node-stopped"))
        await awkward.change(1, Peer(address=mapped(1)))
        await build_snapshot(rafts[-1])
    wanted = content_after(ROUNDS + 1)
    wanted.samples[1].floats.append(1.0)
    wanted.visits[0][1]["count"] += 1
    wanted.rules[0].note += "+"
    async with running(name, folder) as rafts:
        for raft in rafts:
            assert await kind(raft, timeout=60).content() == wanted


async def test_commands_of_every_node_are_not_replayed_to_other_hashes(tmp_path):
    """The way on is an orderly stop of the earlier release, which has left ``every-node-stopped``."""
    name = "every-node-killed"
    with pytest.raises(ReplayDiffers) as refused:
        await opened(STORES[name][0], unpacked(OLDEST, name, tmp_path), "n1")
    assert "start the earlier code on its version of Python and end it normally" in refused.value.hint
