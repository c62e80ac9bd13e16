"""Which writes are appended: limits, conditions, and the leader's role."""

import pytest

from core.engine.leading import BLANK, LEADING, THREE, ZERO, ack, leading, write
from raftkit_core.errors import ConditionFailed, ForwardToLeader, Overloaded
from raftkit_core.types.condition import WriteCondition
from raftkit_core.types.log_id import LogId
from selftest.builders import elect, engine_with, flush, vote

# --- limits -----------------------------------------------------------------------------------------------------------


@pytest.mark.claim("rule-forwardtoleader-overloaded-definite")
def test_writes_are_refused_as_overloaded_until_earlier_ones_commit() -> None:
    engine = leading(max_uncommitted_bytes=10)
    write(engine, payload=b"12345678")
    refusal = engine.handle_client_write([b"123"], 0.0)
    assert isinstance(refusal, Overloaded)
    assert refusal.outcome == "not_applied"
    assert engine.take_commands() == []
    assert engine.state.log.last_index == 2
    flush(engine)
    ack(engine, "n2", 2)
    write(engine, payload=b"123")


def test_a_single_entry_larger_than_the_limit_is_accepted() -> None:
    engine = engine_with("n1", THREE, log=[ZERO], committed=ZERO, settings={"max_uncommitted_bytes": 10})
    elect(engine)
    write(engine, payload=b"12345678901")


@pytest.mark.claim("rule-forwardtoleader-overloaded-definite")
def test_a_follower_refuses_a_write_and_names_the_leader() -> None:
    engine = engine_with("n1", THREE, vote=vote(3, "n2", committed=True), log=[ZERO], committed=ZERO)
    refusal = engine.handle_client_write([b"x"], 0.0)
    assert isinstance(refusal, ForwardToLeader)
    assert (refusal.leader, refusal.leader_node) == ("n2", THREE.nodes["n2"])
    assert engine.take_commands() == []


@pytest.mark.claim("api-forwardtoleader")
def test_a_node_that_knows_no_leader_refuses_a_write_without_naming_one() -> None:
    for known in (vote(3, "n2"), vote(3, "n1", committed=True), vote(3, "n9", committed=True)):
        engine = engine_with("n1", THREE, vote=known, log=[ZERO], committed=ZERO)
        refusal = engine.handle_client_write([b"x"], 0.0)
        assert isinstance(refusal, ForwardToLeader)
        assert refusal.leader is None


# --- writes under a condition -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("condition", "is_met"),
    [
        (WriteCondition(), True),
        (WriteCondition(leader_id=LEADING.leader_id, last_log_id=BLANK, membership_log_id=ZERO), True),
        (WriteCondition(leader_id=vote(9).leader_id), False),
        (WriteCondition(last_log_id=ZERO), False),
        (WriteCondition(membership_log_id=BLANK), False),
    ],
)
def test_a_write_whose_condition_fails_is_not_appended(condition: WriteCondition, is_met: bool) -> None:
    engine = leading()
    result = engine.handle_client_write([b"x"], 0.0, condition)
    assert isinstance(result, LogId if is_met else ConditionFailed)
    assert bool(engine.take_commands()) is is_met
