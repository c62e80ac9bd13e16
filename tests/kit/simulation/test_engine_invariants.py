"""The checks of the engine harness do not depend on what an engine reports.

To show this, the tests corrupt the harness's own records and leave the engines unchanged.
"""

import msgspec
import pytest

from raftkit_core.testing.simulation.invariants import InvariantBroken
from raftkit_core.types.entry import Entry
from raftkit_core.types.log_id import LogId
from raftkit_core.types.messages import VoteRequest
from raftkit_core.types.vote import LeaderId, Vote
from selftest.engines.harness import EngineHarness
from selftest.engines.node import Asked, HarnessNode
from selftest.engines.scenario import EngineScenario


@pytest.fixture
def harness() -> EngineHarness:
    harness = EngineHarness(EngineScenario(seed=1, voters=3, spares=0, actions=[], seconds=1.0))
    harness.settle()
    return harness


def leader_of(harness: EngineHarness) -> HarnessNode:
    leader = harness.leader()
    assert leader is not None
    return harness.nodes[leader.config.id]


def test_a_follower_commits_only_what_a_leader_has_committed(harness: EngineHarness) -> None:
    leader = leader_of(harness)
    follower = next(node for node in harness.nodes.values() if node is not leader)
    assert leader.engine is not None
    last = max(follower.log)
    extra = Entry(LogId(leader.engine.vote.leader_id, last + 1), 0, 1, b"x")
    for node in harness.nodes.values():
        node.log[last + 1] = node.disk.entries[last + 1] = extra
    with pytest.raises(InvariantBroken, match=r"S5 .* which no leader has committed"):
        harness.invariants.committing(follower, follower.committed, extra.log_id)


def test_a_leader_whose_log_lacks_a_committed_entry_is_a_violation(harness: EngineHarness) -> None:
    leader = leader_of(harness)
    assert leader.engine is not None
    harness.invariants.established(leader, leader.engine.vote)
    del leader.log[1]
    with pytest.raises(InvariantBroken, match="S7"):
        harness.invariants.established(leader, leader.engine.vote)


@pytest.mark.parametrize(
    ("proof_of", "is_asked", "says"),
    [("leader", True, None), ("leader", False, "never asked for"), ("another", True, "within a lease")],
)
def test_only_a_transfer_by_its_own_leader_overrides_a_lease(
    harness: EngineHarness, proof_of: str, is_asked: bool, says: str | None
) -> None:
    leader = leader_of(harness)
    voter, candidate = (node for node in harness.nodes.values() if node is not leader)
    assert leader.engine is not None
    now = leader.engine.vote
    if is_asked:
        harness.invariants.transferring(leader)
    vote = Vote(LeaderId(now.term + 1, candidate.id))
    voter.disk.vote = vote
    proof = now if proof_of == "leader" else msgspec.structs.replace(now, leader_id=LeaderId(now.term, candidate.id))
    request = VoteRequest(vote, voter.held, proof)
    asked = Asked(request, lambda response: None, harness.clock(voter), harness.now, voter.held, now)
    if says is None:
        harness.invariants.granting(voter, request, asked)
    else:
        with pytest.raises(InvariantBroken, match=f"S22 .* {says}"):
            harness.invariants.granting(voter, request, asked)
