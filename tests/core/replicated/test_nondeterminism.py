"""A class with ``run_on="all"`` that is not deterministic is told of ``run_on="leader"``."""

import asyncio
from contextlib import AsyncExitStack
from uuid import uuid4

import pytest
from live_folders import copy_folder

from raftkit_core import Node, Replicated, command, open_raft
from raftkit_core.errors import Diverged
from raftkit_core.testing import rehearse


def opened(folder, **options):
    return open_raft("n1", network="memory:omitted", data_dir=folder, **options)


class Silent(Replicated):
    ids: list[str]

    @command
    def add(self) -> None:
        self.ids.append(uuid4().hex)


class Everywhere(Silent, run_on="all"):
    pass


class Heir(Everywhere):
    pass


def test_a_rehearsal_names_run_on():
    with pytest.raises(AssertionError, match='run_on="leader"'):
        rehearse(Everywhere).add().result()


@pytest.mark.slow
async def test_a_replay_that_differs_names_run_on(tmp_path, caplog):
    async with opened(tmp_path / "n1", state_machine=Everywhere) as raft:
        await raft.initialize(["n1"])
        await Everywhere(raft).add()
        copy_folder(tmp_path / "n1", tmp_path / "crashed")
    async with opened(tmp_path / "crashed", state_machine=Everywhere) as raft:
        with pytest.raises(Diverged):
            await Everywhere(raft).add()
    assert [line for line in caplog.messages if "is unchanged" in line and 'run_on="leader"' in line]


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_nodes_that_differ_name_run_on(caplog):
    members = {name: Node(f"memory:differ/{name}") for name in ("n1", "n2", "n3")}
    options = {"storage": "memory:", "network": "memory:differ", "initial_cluster": members}
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(open_raft(name, state_machine=Heir, **options)) for name in members]
        await Heir(nodes[0]).add()
        await asyncio.sleep(30)
    assert 'run_on="leader"' in caplog.text
