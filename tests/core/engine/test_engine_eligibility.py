"""Who may campaign: no node whose last vote is not flushed, and a learner only if a candidate needs it."""

import pytest

from core.engine.election_checks import LAST, MINE, ZERO, ask, voter
from raftkit_core.engine.commands import SaveVote, SendPreVote
from raftkit_core.engine.membership_state import MembershipState
from raftkit_core.types.membership import Membership, Node
from raftkit_core.types.messages import HeartbeatRequest
from selftest.builders import flush, grant, log_id, membership, stored, vote

OLDER = log_id(1, "n1", 1)
WITH_ME = membership("n2 n3 n4", learners="n1")
WITHOUT_ME = membership("n2 n3 n4")
WITH_MY_FORMER_STORE = Membership.of(WITH_ME.configs, {**WITH_ME.nodes, "n1": Node("memory://n1", store_id="lost")})


def campaigns(engine, now):
    engine.handle_tick(now)
    return any(isinstance(command, SendPreVote | SaveVote) for command in engine.take_commands())


@pytest.mark.parametrize("pre_vote", [True, False])
def test_a_voter_campaigns_only_once_its_last_vote_is_flushed(pre_vote):
    engine = voter(settings={"pre_vote": pre_vote})
    ask(engine, vote(3, "n3"))
    assert not campaigns(engine, 60.0)
    flush(engine, 60.0)
    assert campaigns(engine, 120.0)


def test_a_voter_grants_a_pre_vote_only_once_its_last_vote_is_flushed():
    engine = voter()
    ask(engine, vote(3, "n3"))
    assert not ask(engine, vote(4, "n2"), pre_vote=True)[0].response.granted
    flush(engine, 5.0)
    assert ask(engine, vote(4, "n2"), pre_vote=True)[0].response.granted


@pytest.mark.parametrize("pre_vote", [True, False])
@pytest.mark.parametrize(("offered", "is_needed"), [(OLDER, True), (LAST, False)])
def test_a_learner_campaigns_only_after_it_has_refused_an_older_log(offered, is_needed, pre_vote):
    engine = voter(WITH_ME)
    assert not campaigns(engine, 5.0)
    ask(engine, vote(3, "n3"), offered, pre_vote=pre_vote)
    flush(engine, 5.0)
    assert (engine.idle_until(5.0) < 60) == is_needed
    assert campaigns(engine, 60.0) == is_needed


@pytest.mark.parametrize(
    ("committed", "effective", "may_campaign"),
    [
        (WITHOUT_ME, WITH_ME, True),
        (WITH_ME, WITHOUT_ME, True),
        (WITH_MY_FORMER_STORE, WITH_ME, True),
        (WITHOUT_ME, WITHOUT_ME, False),
        (WITH_MY_FORMER_STORE, WITHOUT_ME, False),
        (WITH_ME, WITH_MY_FORMER_STORE, False),
    ],
)
def test_a_needed_learner_must_be_a_member_with_its_own_store(committed, effective, may_campaign):
    engine = voter(WITH_ME)
    engine.state.membership = MembershipState(stored(committed, ZERO), stored(effective, LAST))
    ask(engine, vote(3, "n3"), OLDER)
    assert campaigns(engine, 60.0) == may_campaign


def test_a_learner_that_hears_a_leader_campaigns_no_more():
    engine = voter(WITH_ME)
    ask(engine, vote(3, "n3"), OLDER)
    engine.handle_heartbeat(HeartbeatRequest(MINE, LAST, ZERO, 500), 8, 6.0)
    flush(engine, 6.0)
    assert not campaigns(engine, 60.0)


def test_a_learner_does_not_count_its_own_vote():
    engine = voter(WITH_ME, settings={"pre_vote": False})
    ask(engine, vote(3, "n3"), OLDER)
    assert campaigns(engine, 60.0)
    flush(engine, 60.0)
    grant(engine, "n3", engine.vote, 60.0)
    assert not engine.is_leader
    grant(engine, "n4", engine.vote, 60.0)
    assert engine.is_leader
