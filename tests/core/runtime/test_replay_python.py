"""The application's commands are not replayed on another minor version of Python than has applied them."""

import asyncio
import re
from contextlib import nullcontext

import pytest
from click.testing import CliRunner
from folder_machine import Notes
from in_folders import FAST, InFolders
from waiting import eventually

from raftkit_cli.main import cli
from raftkit_core import Node, Replicated, command, query
from raftkit_core.errors import Overloaded, RaftError, ReplayDiffers
from raftkit_core.state_machine.python_version import PYTHON
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.system.levels import ClusterLevels

pytestmark = pytest.mark.slow

LATER = "3.99"


class Totals(SimpleStateMachine):
    name = "totals/1"
    command_type = result_type = query_type = int
    state_type = list[int]
    rounding = 0

    def __init__(self):
        self.totals = []

    def apply(self, command):
        self.totals.append(command + self.rounding)
        return self.totals[-1]

    def query(self, query):
        return list(self.totals)

    def get_state(self):
        return self.totals

    def set_state(self, state):
        self.totals = state


class OnEveryNode(Replicated, name="tally/1", run_on="all"):
    total: int

    @command
    def add(self, amount: int) -> None:
        self.total += amount

    @query
    def get(self) -> int:
        return self.total


class OnLeader(OnEveryNode, run_on="leader"):
    pass


class Switched(OnEveryNode, run_on="leader", since=2):
    pass


@pytest.fixture
def use_python(monkeypatch):
    def use(version):
        for module in ("runtime.replay_python", "node.parts", "offline.rewind"):
            monkeypatch.setattr(f"raftkit_core.{module}.PYTHON", version)
        monkeypatch.setattr(Totals, "rounding", int(version != PYTHON))

    return use


def cluster_of(machine, folder, count=3):
    return InFolders(folder, count, settings=FAST, state_machine=machine)


async def write_and_stop(cluster, write):
    await cluster.start_all()
    await write(await cluster.initialize())
    for raft in cluster.rafts.values():
        await raft.read(lambda _: None, timeout=30)
    await cluster.stop(*cluster.ids)


@pytest.mark.thorough
async def test_a_custom_machine_is_refused_and_the_hint_keeps_what_was_acknowledged(tmp_path, use_python):
    async with cluster_of(Totals, tmp_path) as cluster:
        await write_and_stop(cluster, lambda leader: leader.write(7))
        use_python(LATER)
        for _ in range(2):
            with pytest.raises(ReplayDiffers, match=f"has run on Python {PYTHON}, and this is {LATER}") as refused:
                await cluster.start("n1")
        assert f"on Python {PYTHON} again, and run raftkit cluster prepare-edit" in refused.value.hint

        use_python(PYTHON)
        await cluster.start_all()
        leader = await cluster.leader()
        await leader.admin.prepare_edit()
        with pytest.raises(Overloaded):
            await leader.write(8, timeout=0.2)
        await cluster.stop(*cluster.ids)

        use_python(LATER)
        await cluster.start_all()
        await (await cluster.leader()).write(1)
        newcomer = await cluster.start("n4")
        await (await cluster.leader()).add_learner("n4", Node(cluster.address("n4")))
        assert await newcomer.read(0, timeout=30) == [7, 2]
        await cluster.stop("n1")
        await cluster.start("n1")
        assert [await raft.read(0, timeout=30) for raft in cluster.rafts.values()] == [[7, 2]] * 4


async def test_the_setting_accepts_one_change_of_python_on_one_node(tmp_path, use_python):
    async with cluster_of(Totals, tmp_path) as cluster:
        await write_and_stop(cluster, lambda leader: leader.write(7))
        use_python(LATER)
        with pytest.raises(ReplayDiffers) as refused:
            await cluster.start("n1")
        value = re.search(r"accept_replay=(\S+)", refused.value.hint)[1]
        with pytest.raises(ReplayDiffers):
            await cluster.start("n2", accept_replay=value)
        await cluster.start("n1", accept_replay=value)
        await cluster.stop("n1")
        use_python(PYTHON)
        with pytest.raises(ReplayDiffers):
            await cluster.start("n1", accept_replay=value)


async def test_a_durable_machine_without_commands_to_replay_starts_and_can_be_prepared(tmp_path, use_python):
    async with cluster_of("import:folder_machine:Notes", tmp_path) as cluster:
        await write_and_stop(cluster, lambda leader: leader.write("kept"))
        use_python(LATER)
        await cluster.start_all()
        leader = await cluster.leader()
        assert isinstance(leader.machine, Notes)
        assert (await leader.admin.prepare_edit()).nodes == cluster.ids
        assert await leader.read(0) == ["kept"]


async def test_keys_move_to_another_python(tmp_path, use_python):
    async with cluster_of("kv", tmp_path) as cluster:
        await write_and_stop(cluster, lambda leader: leader.kv_put("k", b"v"))
        use_python(LATER)
        await cluster.start_all()
        assert (await cluster.rafts["n1"].kv_get("k", timeout=30)).value == b"v"


@pytest.mark.parametrize("kind", [OnEveryNode, OnLeader, Switched])
@pytest.mark.parametrize("has_receipts", [True, False])
@pytest.mark.thorough(unless="^True-OnEveryNode$")
async def test_a_class_is_refused_only_if_nothing_else_checks_its_commands(kind, has_receipts, tmp_path, use_python):
    async def write(leader):
        await eventually(lambda: kind is OnEveryNode or leader.machine.runs_on_leader)
        await kind(leader, timeout=30).add(7)

    async with cluster_of(kind, tmp_path) as cluster:
        await write_and_stop(cluster, write)
        if not has_receipts:
            (cluster.folder("n1") / "receipts").unlink()
        use_python(LATER)
        if kind is OnEveryNode and not has_receipts:
            with pytest.raises(ReplayDiffers):
                await cluster.start("n1")
        else:
            await cluster.start_all()
            assert await kind(cluster.rafts["n1"], timeout=30).get() == 7


async def test_point_in_time_recovery_needs_the_python_of_the_backup(tmp_path, use_python):
    async def raftkit(*words):
        return await asyncio.to_thread(CliRunner().invoke, cli, ["--yes", *map(str, words), *machine])

    async def write(leader):
        indexes.extend([(await leader.write(each)).log_id.index for each in (7, 8, 9)])

    machine, indexes = ("--state-machine", f"import:{__name__}:Totals"), []
    async with cluster_of(Totals, tmp_path, 1) as cluster:
        await write_and_stop(cluster, write)
    backup = tmp_path / "n1.backup"
    assert (await raftkit("storage", "backup", backup, "--id", "n1", "--data-dir", tmp_path / "n1")).exit_code == 0
    rewind = "snapshot", "rewind", backup, tmp_path / "early.snapshot", "--until", indexes[0]
    use_python(LATER)
    assert f"run this command on Python {PYTHON}" in (await raftkit(*rewind)).stderr
    use_python(PYTHON)
    assert (await raftkit(*rewind)).exit_code == 0


@pytest.mark.parametrize(("machine", "is_refused"), [(Totals, True), (OnEveryNode, True), (OnLeader, False)])
async def test_a_new_member_needs_the_python_of_those_who_run_commands(tmp_path, monkeypatch, machine, is_refused):
    async with cluster_of(machine, tmp_path, 1) as cluster:
        await cluster.start_all()
        leader = await cluster.initialize()
        await cluster.start("n2")
        real = ClusterLevels._python.fget
        later = property(lambda levels: real(levels) and (LATER if levels._node_id == "n2" else PYTHON))
        monkeypatch.setattr(ClusterLevels, "_python", later)
        adding = leader.add_learner("n2", Node(cluster.address("n2")))
        with pytest.raises(RaftError, match=f"on Python {LATER}, as on n2") if is_refused else nullcontext():
            await adding
        assert ("n2" in leader.metrics().value.membership.membership.nodes) != is_refused
