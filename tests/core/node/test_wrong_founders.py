"""A start names a wrong address in ``initial_cluster``, and goes on."""

import asyncio

import pytest

from raftkit_core import Config, Node, open_raft
from raftkit_core.errors import RaftError
from raftkit_core.network.memory import MemoryNetworkFactory

pytestmark = pytest.mark.virtual_time

HUB = "memory:founders"
RIGHT = {name: Node(f"{HUB}/{name}") for name in ("n1", "n2", "n3")}
INVALID = "[bootstrap] initial_cluster.n2: "


def node(name, members, **options):
    return open_raft(name, network=HUB, initial_cluster=members, **{"storage": "memory:"} | options)


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]


@pytest.mark.parametrize("name", RIGHT)
@pytest.mark.slow
async def test_each_node_names_an_invalid_address_once_and_tells_its_callers(name, caplog):
    async with node(name, RIGHT | {"n2": Node("wire://n2")}) as raft:
        (warning,) = warnings_in(caplog)
        assert warning.startswith(f"node {name}: {INVALID}")
        await asyncio.sleep(30)
        with pytest.raises(RaftError, match=r"initial_cluster\.n2: "):
            await raft.kv_put("a", b"")
    assert len(warnings_in(caplog)) == 2, "the second is for the nodes that do not run"


async def test_a_check_that_fails_in_a_plugin_does_not_stop_the_start(monkeypatch, caplog):
    monkeypatch.setattr(MemoryNetworkFactory, "validate_address", lambda self, peer: int(peer))
    async with node("n2", {"n1": RIGHT["n1"], "n2": RIGHT["n2"]}):
        assert f"{INVALID}ValueError" in caplog.text


@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        ("swapped", f"n2 at {HUB}/n3: n3 answers there"),
        ("twice", f"n2 at {HUB}/n3: n3 answers there"),
        ("other name", f"n2 at {HUB}/n2: n1 has the cluster name 'default', but n2 has 'other'"),
        ("other cluster", f"n2 at {HUB}/n2: n1 has the cluster name 'default', but n2 has 'other'"),
    ],
)
@pytest.mark.slow
async def test_a_first_start_names_an_address_at_which_another_node_answers(mistake, words, caplog):
    wrong = {"swapped": {"n2": RIGHT["n3"], "n3": RIGHT["n2"]}, "twice": {"n2": RIGHT["n3"]}}.get(mistake, {})
    config = Config() if wrong else Config(cluster="other")
    alone = {"n2": RIGHT["n2"]} if mistake == "other cluster" else None
    async with node("n3", None), node("n2", alone, config=config), node("n1", RIGHT | wrong):
        await asyncio.sleep(30)
    assert sum(words in each for each in warnings_in(caplog)) == 1


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.slow
async def test_the_first_node_bootstraps_with_an_invalid_address_of_its_own(count, caplog):
    """It calls the others, and they may accept an address that its own settings refuse."""
    members = dict(list(RIGHT.items())[:count]) | {"n1": Node("wire://n1")}
    async with node("n2", None), node("n3", None), node("n1", members) as raft:
        await raft.kv_put("a", b"1", timeout=30)
        assert "[bootstrap] initial_cluster.n1: " in caplog.text


@pytest.mark.slow
async def test_an_emptied_node_rejoins_with_an_invalid_list(caplog):
    async with node("n1", RIGHT) as first, node("n2", RIGHT):
        async with node("n3", RIGHT):
            await first.wait(20).any_leader()
            await first.kv_put("a", b"1")
            await asyncio.sleep(20)
            assert warnings_in(caplog) == [], "a right list raises no alarm"
        async with node("n3", {name: Node(f"wire://{name}") for name in RIGHT}) as third:
            assert INVALID in caplog.text
            await first.admin.change_membership(["n1", "n2"])
            await first.admin.add_learner("n3", RIGHT["n3"])
            await asyncio.sleep(20)
            assert (await third.kv_get("a")).value == b"1"


@pytest.mark.virtual_time
@pytest.mark.parametrize("late", ["ant", "wasp"])
@pytest.mark.slow
async def test_a_first_start_names_the_node_that_it_waits_for(late, caplog):
    members = {name: Node(f"memory:first/{name}") for name in ("ant", "bee", "wasp")}

    def node(name):
        return open_raft(name, network="memory:first", storage="memory:", initial_cluster=members)

    async with node("bee") as raft, node("ant" if late == "wasp" else "wasp"):
        for call in raft.wait(20).any_leader(), raft.kv_put("a", b""), raft.kv_get("a"):
            with pytest.raises(RaftError, match=f"an answer from {late} at memory:first/{late}(?! and)"):
                await call
        async with node(late):
            await raft.wait(20).any_leader()
            await asyncio.sleep(20)
    assert caplog.text.count("has no cluster yet") == 2
