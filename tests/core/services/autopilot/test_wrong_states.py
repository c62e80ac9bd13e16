"""A state that a majority has found wrong never spreads: by a promotion, a snapshot, or a new majority."""

import asyncio
from typing import ClassVar

import pytest
from msgspec.structs import replace
from piloted import CONFIG, Piloted

from raftkit_core import Replicated, command, query
from raftkit_core.errors import ChangeMembershipError
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.divergence.comparison import Comparison
from raftkit_core.services.divergence.verdicts import judge
from raftkit_core.testing.inside import Inside
from raftkit_core.types.divergence import OUTCOMES, Divergence
from raftkit_core.types.membership import Membership, Node
from raftkit_core.types.soundness import flaws

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Tally(Replicated, name="tally/1", run_on="all"):
    total: int = 0
    step: ClassVar[int] = 1

    @command
    def add(self) -> None:
        self.total += self.step

    @query
    def get(self) -> int:
        return self.total


class Tallies(Piloted):
    """Each node adds its number of ``steps``; 1 is right."""

    def __init__(self, **steps):
        config = replace(CONFIG, on_divergence="alarm", max_in_snapshot_log_to_keep=0, purge_batch_size=1)
        super().__init__(config=config)
        self.steps_of = steps

    async def start(self, node_id, **options):
        kind = type("Tally", (Tally,), {"step": self.steps_of.get(node_id, 1)})
        return await super().start(node_id, **options, machine=kind)

    async def __aenter__(self):
        await self.found("n1", "n2", "n3")
        await self.pilot()
        await Tally(self.raft("n1")).add()
        return self

    async def __aexit__(self, *_):
        await self.close()

    def wrong(self, at):
        return {each.node for each in Inside(self.raft(at)).alarms if each.is_minority}

    async def compact(self):
        await asyncio.sleep(3)
        for raft in self.rafts.values():
            raft.trigger().snapshot()
        await asyncio.sleep(1)

    async def total(self, node_id):
        return await Tally(self.raft(node_id), consistency="stale").get()


@pytest.mark.thorough
async def test_a_wrong_standby_is_never_promoted_also_not_before_it_was_compared():
    async with Tallies(n4=1000) as cluster:
        await cluster.pilot(stable_after_ms=0)
        await cluster.kill("n3")
        await asyncio.sleep(10)
        await cluster.join("n4")
        await cluster.becomes("n1 n2 n3", "n4")
        await cluster.stays(15)
        assert "n4 has a state that differs from the majority's" in (await cluster.report()).blocked
        assert [flaw.kind for flaw in flaws(NodeAccess(cluster.raft("n4")).vitals())] == ["diverged"]
        with pytest.raises(ChangeMembershipError, match="n4 cannot become a voter"):
            await cluster.raft("n1").admin.change_membership(["n1", "n2", "n4"], force=True)

        cluster.steps_of.clear()
        await cluster.lose_disk("n4")
        await cluster.becomes("n1 n2 n4", "n3")


async def test_a_slow_comparison_does_not_pass_an_alarm_on_to_the_store_that_replaced_the_wrong_one(monkeypatch):
    async def slowly(*arguments):
        await released.wait()
        return await compare_outcomes(*arguments)

    released, compare_outcomes = asyncio.Event(), Comparison._compare_outcomes
    async with Tallies(n4=1000) as cluster:
        await cluster.join("n4")
        await cluster.until(lambda: cluster.wrong("n2") == {"n4"})
        monkeypatch.setattr(Comparison, "_compare_outcomes", slowly)
        await asyncio.sleep(3)
        cluster.steps_of.clear()
        await cluster.lose_disk("n4")
        await cluster.until(lambda: cluster.raft("n4").joining is None)
        released.set()
        for _ in range(100):
            await asyncio.sleep(0.05)
            assert [cluster.wrong(node) for node in cluster.rafts] == [set()] * 4


async def test_a_wrong_leader_hands_over_and_an_emptied_node_gets_the_right_state():
    async with Tallies(n1=1000) as cluster:
        await cluster.compact()
        assert not cluster.raft("n1").is_leader
        await cluster.lose_disk("n3")
        await cluster.until(lambda: cluster.raft("n3").joining is None)
        assert (await cluster.total("n3"), cluster.wrong("n2")) == (1, {"n1"})


async def test_a_wrong_leader_that_cannot_hand_over_sends_no_snapshot_also_after_all_have_restarted():
    async with Tallies(n1=1000) as cluster:
        await cluster.pilot(replace_after_ms=600_000, forget_after_ms=600_000)
        await asyncio.sleep(3)
        await cluster.kill("n3")
        await cluster.leader("n1", "n2")
        await Tally(cluster.raft("n2")).add()
        await cluster.compact()
        await cluster.kill("n2")
        await cluster.restart("n1")
        await cluster.start("n3")
        await cluster.until(lambda: cluster.raft("n1").is_leader)
        await asyncio.sleep(10)
        assert (await cluster.total("n3"), cluster.wrong("n1")) == (1, {"n1"})
        await cluster.start("n2")
        await cluster.until(lambda: not flaws(NodeAccess(cluster.raft("n3")).vitals()))
        assert await cluster.total("n3") == 2


async def test_without_a_majority_a_node_that_could_decide_catches_up_and_votes():
    async with Tallies(n1=10, n2=20, n3=30) as cluster:
        await cluster.compact()
        assert cluster.wrong("n1") == set()
        leader = (await cluster.leader()).id
        emptied = cluster.follower
        await cluster.lose_disk(emptied)
        await cluster.until(lambda: len(cluster.wrong(leader)) == 1)
        assert await cluster.total(emptied) == await cluster.total(leader)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"a": 1, "b": 2, "c": 2}, {"b", "c"}),
        ({"b": 2, "c": 2}, {"b", "c"}),
        ({"a": 1, "b": 1, "c": 2}, {"c"}),
        ({"a": 1, "b": 1}, {"c"}),
    ],
)
def test_nodes_that_were_found_wrong_outvote_nobody_but_can_be_found_right(values, expected):
    voters = Membership.of([("a", "b", "c")], {name: Node(name) for name in "abc"})
    alarms = {(name, OUTCOMES): Divergence(name, OUTCOMES, 1, 2, is_minority=True) for name in "bc"}
    assert {node for node, _ in judge(alarms, OUTCOMES, 9, values, voters)} == expected
