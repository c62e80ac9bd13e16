"""A leader confirms reads by a round of heartbeats or by its lease."""

import pytest

from core.engine.lease_checks import NOOP, ZERO, following, heard, leading, read
from raftkit_core.engine.commands import ConfirmRead, Respond, SendHeartbeat
from raftkit_core.engine.engine import Engine
from raftkit_core.errors import ForwardToLeader, QuorumNotEnough
from raftkit_core.types.messages import HeartbeatRequest
from selftest.builders import flush, log_id, membership, vote


@pytest.mark.claim("rule-read-joins-round")
def test_a_read_is_confirmed_only_by_messages_that_left_after_it_arrived() -> None:
    engine = leading()
    before = heard_seq(engine)
    (round_,) = read(engine, 10.1)
    assert isinstance(round_, ConfirmRead)
    assert round_ == ConfirmRead(2, 1, (("n2", None), ("n3", None)), before + 1, 10.1, vote(1, committed=True), ZERO)
    assert heard(engine, "n2", seq=before, sent_at=10.0) == []
    assert heard(engine, "n2", seq=before + 1, sent_at=10.1) == [Respond(0, 7, NOOP)]


def heard_seq(engine: Engine) -> int:
    """The number of the last message this leader sent."""
    engine.handle_trigger_heartbeat(10.0)
    (beat,) = engine.take_commands()
    assert isinstance(beat, SendHeartbeat)
    return beat.seq


@pytest.mark.claim("rule-read-joins-round")
def test_reads_that_arrive_during_a_round_share_the_next_one() -> None:
    engine = leading()
    (first,) = read(engine, 10.1, 1, 2)
    assert read(engine, 10.1, 3) == []
    assert read(engine, 10.1, 4) == []
    assert isinstance(first, ConfirmRead)
    commands = heard(engine, "n2", seq=first.seq, sent_at=10.1)
    assert commands[:2] == [Respond(0, 1, NOOP), Respond(0, 2, NOOP)]
    (second,) = commands[2:]
    assert isinstance(second, ConfirmRead)
    assert heard(engine, "n3", seq=second.seq, sent_at=10.1) == [Respond(0, 3, NOOP), Respond(0, 4, NOOP)]


def test_a_read_before_the_blank_is_committed_waits_for_the_blank() -> None:
    """A new leader knows the commit index only once an entry of its own is committed. So the read's log id is at least
    that of the blank entry (Raft paper, section 8)."""
    engine = leading(membership("n1", learners="n2"))
    assert read(engine, 10.1) == [Respond(0, 7, log_id(1, "n1", 1))]
    engine.handle_client_write([b"x"], 10.1)
    flush(engine, 10.1)
    assert read(engine, 10.1) == [Respond(0, 7, log_id(1, "n1", 2))]


def test_an_unanswered_round_is_repeated_until_the_read_times_out() -> None:
    engine = leading(enable_heartbeat=False)
    read(engine, 10.1)
    engine.handle_tick(10.25)
    (again,) = engine.take_commands()
    assert isinstance(again, ConfirmRead)
    engine.handle_tick(11.1)
    (refusal, *_) = engine.take_commands()
    assert isinstance(refusal, Respond)
    assert isinstance(refusal.response, QuorumNotEnough)


def test_waiting_reads_are_redirected_to_the_next_leader_when_leadership_ends() -> None:
    engine = leading()
    read(engine, 10.1)
    engine.handle_heartbeat(HeartbeatRequest(vote(2, "n2", committed=True), None, None, 500), 9, 10.2)
    refusals = [each for each in engine.take_commands() if isinstance(each, Respond) and each.request_id == 7]
    assert [(type(each.response), each.response.leader) for each in refusals] == [(ForwardToLeader, "n2")]


def test_a_follower_refuses_reads() -> None:
    (refusal,) = read(following(), 1.0)
    assert isinstance(refusal, Respond)
    assert isinstance(refusal.response, ForwardToLeader)
    assert refusal.response.leader == "n3"


@pytest.mark.claim("rule-read-lease-runs")
def test_a_lease_read_is_answered_at_once_within_the_lease_less_the_drift() -> None:
    assert [type(each) for each in read(leading(), 10.1, by_lease=True)] == [ConfirmRead], "no quorum has answered yet"
    engine = leading()
    heard(engine, "n2", sent_at=11.0)
    assert read(engine, 11.44, by_lease=True) == [Respond(0, 7, NOOP)]
    assert [type(each) for each in read(engine, 11.46, by_lease=True)] == [ConfirmRead]


@pytest.mark.claim("rule-check-quorum-leader")
def test_a_leader_whose_quorum_lease_ended_refuses_lease_reads() -> None:
    engine = leading()
    heard(engine, "n2", sent_at=11.0)
    (refusal,) = read(engine, 11.5, by_lease=True)
    assert isinstance(refusal, Respond)
    assert isinstance(refusal.response, QuorumNotEnough)


def test_a_single_voter_reads_without_messages() -> None:
    engine = leading(membership("n1"))
    noop = engine.state.last_log_id
    assert read(engine, 99.0) == [Respond(0, 7, noop)]
    assert read(engine, 99.0, by_lease=True) == [Respond(0, 7, noop)]


# --- whom a round asks ------------------------------------------------------------------------------------------------


def asked(commands) -> list[str]:
    return [peer for each in commands if isinstance(each, ConfirmRead) for peer, _ in each.peers]


def confirmed_by(engine: Engine, *quick: str) -> Engine:
    engine.handle_tick(10.0)
    engine.take_commands()
    (first,) = read(engine, 10.01)
    responses = [each for peer in quick for each in heard(engine, peer, seq=first.seq, sent_at=10.01)]
    assert responses == [Respond(0, 7, NOOP)]
    return engine


@pytest.mark.parametrize(
    ("members", "quick", "others"),
    [
        (membership("n1 n2 n3"), ["n3"], ["n2"]),
        (membership("n1 n2 n3 n4 n5"), ["n2", "n5"], ["n3", "n4"]),
        (membership("n1 n2 n3", "n1 n4 n5"), ["n2", "n4"], ["n3", "n5"]),
    ],
)
def test_a_round_asks_only_the_quickest_quorum_and_the_next_tick_asks_the_others(members, quick, others) -> None:
    engine = confirmed_by(leading(members), *quick)
    assert asked(read(engine, 10.011)) == quick
    engine.handle_tick(10.02)
    (rest,) = engine.take_commands()
    assert asked([rest]) == others
    responses = [each for peer in others for each in heard(engine, peer, seq=rest.seq, sent_at=10.02)]
    assert responses == [Respond(0, 7, NOOP)]
    assert asked(read(engine, 10.021)) == others


def test_heartbeats_leave_nobody_out() -> None:
    engine = confirmed_by(leading(), "n3")
    engine.handle_trigger_heartbeat(10.011)
    (heartbeat,) = engine.take_commands()
    assert [peer for peer, _ in heartbeat.peers] == ["n2", "n3"]


def test_nobody_is_left_out_while_ticks_are_off() -> None:
    engine = confirmed_by(leading(), "n3")
    read(engine, 10.011)
    engine.config.enable_tick = False
    engine.handle_ticks_off(10.012)
    (rest,) = engine.take_commands()
    assert heard(engine, "n2", seq=rest.seq, sent_at=10.012) == [Respond(0, 7, NOOP)]
    assert asked(read(engine, 10.013)) == ["n2", "n3"]
