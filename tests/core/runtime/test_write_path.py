"""Costs of a write: event loop iterations, tasks, storage reads."""

import asyncio
from contextlib import ExitStack
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from cluster_steps import last_index, sizes_of_appends
from started_tasks import started_tasks

import raftkit_core
from raftkit_core.engine.engine import Engine
from raftkit_core.errors import Fatal
from raftkit_core.instrument import Instrument
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Put
from raftkit_core.util.profiling import profiled

pytestmark = pytest.mark.virtual_time

ROOT = Path(raftkit_core.__file__).parent


class Calls(ExitStack):
    """Records every function of the package that is called while it is active, in order."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[tuple[str, str]] = []

    def __enter__(self) -> Calls:
        self.enter_context(profiled(self._note))
        return self

    def _note(self, frame: FrameType, event: str, _argument: Any) -> None:
        if event == "call":
            path = Path(frame.f_code.co_filename)
            if path.is_relative_to(ROOT):
                self.seen.append((path.relative_to(ROOT).as_posix(), frame.f_code.co_qualname))


async def test_the_steps_of_a_write_are_traced() -> None:
    class Tracing(Instrument):
        def __init__(self) -> None:
            self.steps: list[str] = []

        def trace(self, step: str) -> None:
            self.steps.append(step)

    tracing = Tracing()
    async with memory_cluster(0) as cluster:
        raft = await cluster.start("n1", instruments=[tracing])
        await raft.initialize(cluster.members("n1"))
        await cluster.leader()
        tracing.steps.clear()
        await raft.client_write(Put("a", b"1"))
    assert tracing.steps == [
        "RaftCore.write",
        "CommandRunner.append_input_entries",
        "CommandRunner.commit",
        "RaftCore.applied",
    ]


@pytest.mark.slow
async def test_a_write_costs_no_task_and_no_storage_read_while_the_cluster_is_steady() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("warm", b"up"))
        with started_tasks() as made, Calls() as calls:
            for number in range(10):
                await leader.client_write(Put(f"k{number}", b"v"))
        assert made == []
        assert ("storage/memory.py", "MemoryLogStorage.read") not in calls.seen


async def test_a_single_writer_s_entry_is_appended_within_the_call() -> None:
    """A lone writer's entry is in the log when the call returns, because there is no other write to wait for."""
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        for _ in range(3):
            await leader.client_write_ff(Put("a", b"1"))
        before = last_index(leader)
        written = leader.client_write_ff(Put("a", b"1"))
        assert last_index(leader) == before + 1
        # An earlier write is still pending, so this write is queued for others to join it.
        second = leader.client_write_ff(Put("a", b"1"))
        third = leader.client_write_ff(Put("a", b"1"))
        assert last_index(leader) == before + 1
        assert [(await each).log_id.index for each in (written, second, third)] == [before + 1, before + 2, before + 3]


async def test_concurrent_writers_share_every_append() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        appends = sizes_of_appends(cluster)

        async def write() -> None:
            for _ in range(5):
                await leader.client_write_ff(Put("a", b"1"))

        await asyncio.gather(*[write() for _ in range(4)])
        assert sum(appends) == 20
        assert appends == [4] * 5


async def test_a_busy_single_voter_does_not_starve_other_tasks() -> None:
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        turns = 0

        async def others() -> None:
            nonlocal turns
            while True:
                await asyncio.sleep(0)
                turns += 1

        running = asyncio.create_task(others())
        for number in range(100):
            await leader.client_write(Put("a", b"%d" % number))
        running.cancel()
        assert turns >= 90


@pytest.mark.slow
@pytest.mark.parametrize("alone", [True, False])
async def test_a_write_that_breaks_the_engine_stops_the_node_and_is_answered(
    alone: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        for _ in range(3):
            await leader.client_write_ff(Put("a", b"1"))
        if not alone:
            await asyncio.gather(*(leader.client_write_ff(Put("a", b"1")) for _ in range(3)))

        def broken(*arguments: object) -> None:
            raise AssertionError("a state that cannot be")

        monkeypatch.setattr(Engine, "handle_client_write", broken)
        written = [leader.client_write_ff(Put("a", b"1")) for _ in range(1 if alone else 3)]
        assert (leader.fatal is not None) is alone, "its own turn, or the next one"
        for each in written:
            with pytest.raises(Fatal) as raised:
                await asyncio.wait_for(each, 5)
            assert raised.value.outcome == "unknown"
        assert isinstance(leader.fatal, AssertionError)
