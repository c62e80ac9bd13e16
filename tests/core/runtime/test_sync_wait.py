"""The event loop waits briefly for a fast sync. It does not for a slow or hung one, or if nodes share the loop."""

import asyncio
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from raftkit_core import Config, Node, open_raft
from raftkit_core.errors import ConfigError, RaftError, StorageError
from raftkit_core.runtime import sync_wait
from raftkit_core.storage.segments import store
from raftkit_core.util.thread_future import ThreadFuture


def waits_for(durations, limit=0.002):
    """Start a write every 0.1 s, with these durations. Returns a ``w`` for each that was waited for."""
    clock, waited = SimpleNamespace(now=0.0), ""
    waits = sync_wait.SyncWait(limit, lambda: clock.now)
    for number, seconds in enumerate(durations):

        def block(most, seconds=seconds):
            clock.now += min(most, seconds)

        clock.now = began = number / 10
        waits.wait(SimpleNamespace(block=block, done=lambda seconds=seconds: seconds <= limit))
        assert clock.now <= began + limit
        waited += "w" if clock.now > began else "-"
    return waited


def test_one_slow_sync_changes_nothing_but_several_pause_the_waits_until_the_disk_is_fast_again(monkeypatch):
    monkeypatch.setattr(sync_wait, "SYNC_WAIT_PAUSE_SECONDS", 0.45)
    monkeypatch.setattr(sync_wait, "SLOW_WAITS", 3)
    assert waits_for([0.005, 0.005, 0.0002] * 3) == "w" * 9, "a busy processor makes only some waits long"
    assert waits_for([0.0015] * 5) == "www--"
    assert waits_for([0.0002, 3, 0.0002, 0.0002]) == "wwww"
    assert waits_for([0.005] * 13) == "www----w----w"
    assert waits_for([0.005] * 3 + [0.0002] * 7) == "www----www"
    assert waits_for([0.0002] * 3, limit=0) == "---"


@pytest.mark.parametrize("when", ["before", "during", "after"])
@pytest.mark.parametrize("error", [None, OSError("failed")])
async def test_the_outcome_of_a_thread_arrives_whenever_it_ends(when, error):
    future = ThreadFuture()
    thread = threading.Timer(0.01 if when == "during" else 0, future.finish, ("result", error))
    if when != "after":
        thread.start()
    if when == "before":
        thread.join()
    future.block(0.001 if when == "after" else 60)
    assert future.done() == (when != "after")
    if when == "after":
        thread.start()
    assert await asyncio.gather(future, return_exceptions=True) == [error or "result"]
    thread.join()


@pytest.fixture
def blocks(monkeypatch):
    """The time limits of all waits. They never pause, and last until the write is done unless ``is_real`` is set."""
    seen, block = SimpleNamespace(limits=[], is_real=False), ThreadFuture.block

    def counted(future, seconds):
        seen.limits.append(seconds)
        block(future, seconds if seen.is_real else 60)

    monkeypatch.setattr(ThreadFuture, "block", counted)
    monkeypatch.setattr(sync_wait, "SYNC_WAIT_PAUSE_SECONDS", 0)
    return seen


@asynccontextmanager
async def node(folder, **settings):
    name, config = folder.name, Config(storage_stall_timeout_ms=60_000, **settings)
    raft = await open_raft(name, storage="segments:log", network=f"memory:{name}", data_dir=folder, config=config)
    try:
        await raft.initialize({name: Node(f"memory:{name}/{name}")})
        await raft.kv_put("first", b"")
        yield raft
    finally:
        await raft.shutdown()


async def waits_of_a_write(raft, blocks):
    blocks.limits.clear()
    await raft.kv_put("k", b"v")
    return set(blocks.limits)


@pytest.mark.slow
async def test_a_node_waits_only_while_it_is_alone_on_its_event_loop(tmp_path, blocks):
    async with node(tmp_path / "n1") as first:
        assert await waits_of_a_write(first, blocks) == {0.002}
        async with node(tmp_path / "n2", sync_wait_ms=0):
            assert await waits_of_a_write(first, blocks) == set()
        assert await waits_of_a_write(first, blocks) == {0.002}


async def test_a_program_can_switch_the_wait_off(tmp_path, blocks):
    async with node(tmp_path / "n1", sync_wait_ms=0) as raft:
        assert await waits_of_a_write(raft, blocks) == set()
    with pytest.raises(ConfigError, match="sync_wait_ms"):
        Config(sync_wait_ms=11)


@pytest.mark.slow
@pytest.mark.claim("fault-D11")
async def test_a_hung_sync_blocks_the_event_loop_once_and_acknowledges_nothing(tmp_path, blocks, monkeypatch):
    released, sync, writes = threading.Event(), store.sync_data, []
    async with node(tmp_path / "n1") as raft:
        monkeypatch.setattr(store, "sync_data", lambda descriptor: (released.wait(60), sync(descriptor)))
        blocks.is_real = True
        blocks.limits.clear()
        try:
            for number in range(10):
                writes.append(asyncio.create_task(raft.kv_put(f"k{number}", b"v")))
                await asyncio.sleep(0.001)
            assert blocks.limits == [0.002]
            assert not any(write.done() for write in writes)
        finally:
            released.set()
        await asyncio.gather(*writes)


async def test_a_sync_that_fails_during_the_wait_stops_the_node(tmp_path, blocks, monkeypatch):
    def fail(_):
        raise OSError("failed")

    async with node(tmp_path / "n1") as raft:
        monkeypatch.setattr(store, "sync_data", fail)
        with pytest.raises(RaftError):
            await waits_of_a_write(raft, blocks)
        assert blocks.limits
        assert isinstance(await raft.stopped(), StorageError)
