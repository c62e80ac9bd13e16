"""An edit of ``__eq__`` that makes stored keys equal merges none of them."""

import asyncio
from dataclasses import dataclass
from typing import NamedTuple

import pydantic
import pytest
from live_folders import copy_folder

from core.replicated.deploying import snapshot, starts
from raftkit_core import Replicated, command, open_raft, query
from raftkit_core.errors import LevelMismatch, RaftError
from raftkit_core.testing.cluster import memory_cluster


async def roll(cluster, machine):
    for node_id in list(cluster.rafts):
        await cluster.stop(node_id)
        await cluster.start(node_id, machine=machine)
        await asyncio.sleep(5)


def bank(compared, library="dataclass", run_on="leader"):
    class Name(pydantic.BaseModel if library == "model" else object):
        text: str

        def __eq__(self, other):
            return compared(self.text) == compared(other.text)

        def __hash__(self):
            return hash(compared(self.text))

    if library != "model":
        Name = dataclass(frozen=True)(Name)  # noqa: N806

    class Club(NamedTuple):
        members: frozenset[Name]

    class Bank(Replicated, name="bank/1", run_on=run_on):
        accounts: dict[Name, int]
        histories: dict[Name, dict[int, int]]
        clubs: list[Club]

        @command
        def open(self, attribute: str, texts: list[str]) -> None:
            names = [Name(text=text) for text in texts]
            if attribute == "clubs":
                self.clubs.append(Club(frozenset(names)))
            for at, name in enumerate(names if attribute != "clubs" else ()):
                getattr(self, attribute)[name] = at if attribute == "accounts" else {at: at}

        @command
        def close(self, text: str) -> None:
            del self.accounts[Name(text=text)]

        @command
        def reopen(self, text: str) -> None:
            self.accounts[Name(text=text)] = self.accounts.pop(Name(text=text))

        @query
        def count(self) -> int:
            return len(self.accounts) + len(self.histories) + sum(len(each.members) for each in self.clubs)

    return Bank


@pytest.mark.virtual_time
@pytest.mark.slow
@pytest.mark.parametrize("run_on", ["leader", "all"])
@pytest.mark.parametrize("library", ["dataclass", "model"])
@pytest.mark.parametrize(
    ("attribute", "between"), [("accounts", 0), ("accounts", 100), ("histories", 0), ("histories", 100), ("clubs", 0)]
)
@pytest.mark.thorough(keep_one_in=5)
async def test_a_node_does_not_start_if_stored_keys_become_equal(attribute, between, library, run_on):
    old, new = bank(str, library, run_on), bank(str.casefold, library, run_on)
    others = [f"{number:01000}" for number in range(between)]  # so that the two keys are in different frames
    async with memory_cluster(1, machine=old) as cluster:
        await old(await cluster.leader()).open(attribute, ["Ann", *others])
        await cluster.stop("n1")
        await cluster.start("n1", machine=new)  # no two keys are equal yet
        await cluster.stop("n1")
        await cluster.start("n1", machine=old)
        await old(await cluster.leader()).open(attribute, ["ANN", "ann"] if attribute == "clubs" else ["ann"])
        count = await old(await cluster.leader()).count()
        await cluster.stop("n1")
        with pytest.raises(
            LevelMismatch, match=rf'(?i){attribute} would lose data: .*keys {{"text":"ann"}} and {{"text":"ann"}}'
        ):
            await cluster.start("n1", machine=new)
        await cluster.start("n1", machine=old)
        assert await old(await cluster.leader()).count() == count


@pytest.mark.virtual_time
@pytest.mark.slow
@pytest.mark.thorough
async def test_the_hint_leads_to_the_new_release():
    old, new = bank(str), bank(str.casefold)
    async with memory_cluster(3, machine=old) as cluster:
        accounts = old(cluster.raft("n1"))
        for text in "Ann", "ann":
            await accounts.open("accounts", [text])
        await asyncio.sleep(1)
        assert not await starts(cluster, new, "n3")
        await cluster.start("n3", machine=old)
        await accounts.close("ann")
        await asyncio.sleep(1)
        for node_id in list(cluster.rafts):
            await snapshot(cluster.raft(node_id))
        await roll(cluster, new)
        accounts = new(cluster.raft("n1"))
        await accounts.reopen("ANN")
        assert [await new(raft).count() for raft in cluster.rafts.values()] == [1] * 3


@pytest.mark.slow
@pytest.mark.parametrize("run_on", ["leader", "all"])
@pytest.mark.thorough(unless="leader")
async def test_keys_that_are_only_in_the_log_are_not_merged_either(run_on, tmp_path):
    def opened(folder, kind):
        return open_raft("n1", network="memory:keys", data_dir=tmp_path / folder, state_machine=kind)

    old = bank(str, run_on=run_on)
    new = type("Bank", (bank(str.casefold, run_on=run_on),), {"__module__": "live_folders"})  # another source
    async with opened("n1", old) as raft:
        await raft.initialize(["n1"])
        for text in "Ann", "Ann", "ann":
            await old(raft, timeout=60).open("accounts", [text])
        copy_folder(tmp_path / "n1", tmp_path / "killed")
    with pytest.raises(RaftError, match="accounts would lose data" if run_on == "leader" else "replay"):
        async with opened("killed", new) as raft:
            await new(raft, timeout=60).count()
    async with opened("killed", old) as raft:
        assert await old(raft, timeout=60).count() == 2
