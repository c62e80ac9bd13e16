"""Replication and commits: complete lists of engine commands, commit notices, heartbeats."""

import pytest

from core.engine.leading import BLANK, LEADING, THREE, ZERO, ack, answer, lagging, leading, write
from raftkit_core.engine.commands import (
    AppendInputEntries,
    Command,
    Commit,
    Replicate,
    ReplicateCommitted,
    SaveVote,
    SendHeartbeat,
)
from raftkit_core.engine.engine import Engine
from raftkit_core.types.log_id import LogId
from raftkit_core.types.messages import Success
from raftkit_core.types.metrics import ServerState
from selftest.builders import blank, elect, engine_with, entry, flush, log_id, membership, store_of, vote

# --- a new leader -----------------------------------------------------------------------------------------------------


@pytest.mark.claim("rule-engine-pure-function")
def test_a_write_is_one_append_then_one_replicate_command_per_matching_peer() -> None:
    engine = leading()
    seq = 3
    first = engine.handle_client_write([b"a", b"bc"], 0.25)
    assert first == log_id(1, "n1", 2)
    commands = engine.take_commands()
    prev, committed = BLANK, BLANK
    io_id = engine.state.io.last_io
    progress = engine.progress
    assert progress is not None
    assert commands[0] == AppendInputEntries(
        io_id,
        [entry(log_id(1, "n1", 2), b"a", time_ms=250), entry(log_id(1, "n1", 3), b"bc", time_ms=250)],
    )
    seq = commands[1].seq  # type: ignore[union-attr]
    assert commands[1:] == [
        Replicate(
            2, 1, peer, progress[peer].epoch, seq + offset, 0.25, LEADING, prev, 3,
            committed, False,
        )
        for offset, peer in enumerate(("n2", "n3"))
    ]  # fmt: skip


def test_a_single_voter_commits_only_what_is_flushed() -> None:
    engine = engine_with("n1", membership("n1"), log=[ZERO], committed=ZERO)
    assert engine.state.server_state is ServerState.CANDIDATE
    engine.handle_tick(0.0)
    assert engine.take_commands() == []  # the campaign that began at startup still waits for its vote to be flushed
    commands = flush(engine)
    noop = log_id(1, "n1", 1)
    assert commands[0] == SaveVote(2, LEADING)
    assert commands[-1] == AppendInputEntries(3, [blank(noop)])
    assert engine.state.committed == ZERO
    engine.on_log_flushed(2, 0.0)
    assert engine.take_commands() == []
    assert flush(engine) == [Commit(1, noop)]


def test_entries_of_an_earlier_term_commit_only_with_an_entry_of_the_current_term() -> None:
    """Figure 8 of the Raft paper: an entry of an earlier term can be overwritten even if a quorum holds it."""
    old = log_id(1, "n2", 2)
    engine = engine_with(
        "n1", THREE, vote=vote(1, "n2", committed=True), log=[ZERO, log_id(1, "n2", 1), old], committed=ZERO
    )
    elect(engine)
    flush(engine)
    assert ack(engine, "n2", 2) != []
    assert engine.state.committed == ZERO
    commands = ack(engine, "n2", 3)
    noop = log_id(2, "n1", 3)
    assert commands[0] == Commit(1, noop)


@pytest.mark.claim("rule-sendvote-leaves-when")
def test_the_leaders_flush_counts_as_one_ack() -> None:
    """Followers alone can commit an entry. The leader applies it only when it is durable on its own disk."""
    engine = leading()
    write(engine)
    at = log_id(1, "n1", 2)
    assert ack(engine, "n2", 2) == []
    commands = ack(engine, "n3", 2)
    assert engine.state.committed == at
    assert not any(isinstance(each, Commit) for each in commands)
    assert flush(engine) == [Commit(2, at)]


def test_one_follower_and_the_leaders_flush_are_a_quorum_of_three() -> None:
    engine = leading()
    write(engine)
    at = log_id(1, "n1", 2)
    assert flush(engine) == []
    assert ack(engine, "n2", 2)[0] == Commit(2, at)


def test_a_voter_that_acknowledges_twice_counts_once() -> None:
    """Three of five voters acknowledge: a index 1, b index 2, a index 6, c index 3. Only two voters hold index 3, so it
    is not committed."""
    engine = engine_with("n1", membership("n1 n2 n3 n4 n5"), log=[ZERO], committed=ZERO)
    elect(engine)
    write(engine, 6)  # not flushed on the leader, so its own copy does not count
    for peer, index in (("n2", 1), ("n3", 2), ("n2", 6), ("n4", 3)):
        ack(engine, peer, index)
    assert engine.state.committed == log_id(1, "n1", 2)


def quiet_leader() -> Engine:
    """A leader whose peers all know the commit index."""
    engine = leading()
    engine.handle_tell_committed(0.0)
    engine.take_commands()
    return engine


def notices(commands: list[Command]) -> list[tuple[str, LogId | None]]:
    """The peers that get a separate commit notice, each with the commit index in it."""
    beats = [each for each in commands if isinstance(each, SendHeartbeat)]
    return [(target, beat.leader_commit) for beat in beats for target, _ in beat.peers]


def commit_notices(engine: Engine) -> list[tuple[str, LogId | None]]:
    engine.on_commit_notice_due(0.0)
    return notices(engine.take_commands())


def test_a_peer_with_nothing_in_flight_hears_of_a_commit_soon() -> None:
    engine = quiet_leader()
    write(engine)
    flush(engine)
    at = log_id(1, "n1", 2)
    assert ack(engine, "n2", 2) == [Commit(2, at), ReplicateCommitted(1)]
    assert commit_notices(engine) == [("n2", at)]
    assert ack(engine, "n3", 2) == [ReplicateCommitted(1)]  # n3 commits nothing new, but is idle now and needs a notice
    assert commit_notices(engine) == [("n3", at)]
    (second,) = [each for each in write(engine) if isinstance(each, Replicate) and each.target == "n3"]
    assert second.leader_commit == at


def test_one_commit_notice_is_scheduled_for_all_peers_and_commits() -> None:
    engine = quiet_leader()
    write(engine, 2)
    flush(engine)
    assert ReplicateCommitted(1) in ack(engine, "n2", 2)
    at = log_id(1, "n1", 3)
    assert ack(engine, "n3", 3) == [Commit(3, at)]
    assert ack(engine, "n2", 3) == []
    assert commit_notices(engine) == [("n2", at), ("n3", at)]


def test_a_commit_carried_by_appends_needs_no_notice_but_a_later_one_does() -> None:
    engine = quiet_leader()
    write(engine)
    flush(engine)
    ack(engine, "n2", 2)
    ack(engine, "n3", 2)
    write(engine)  # this append tells both peers that entry 2 is committed
    flush(engine)
    ack(engine, "n2", 3)
    ack(engine, "n3", 3)
    engine.on_commit_notice_due(0.0)
    assert engine.take_commands() == [ReplicateCommitted(1)]
    at = log_id(1, "n1", 3)
    assert commit_notices(engine) == [("n2", at), ("n3", at)]
    assert commit_notices(engine) == []


def test_a_commit_notice_can_be_requested_at_once() -> None:
    engine = quiet_leader()
    write(engine)
    flush(engine)
    ack(engine, "n2", 2)
    engine.handle_tell_committed(0.0)
    assert notices(engine.take_commands()) == [("n2", log_id(1, "n1", 2))]  # n3 has an append in flight


def test_a_heartbeat_does_not_replace_the_commit_notice_while_entries_are_in_flight() -> None:
    """A heartbeat uses another channel and may overtake the entries. Then it commits nothing on the peer, and the
    append carries an older commit index."""
    engine = quiet_leader()
    write(engine)
    flush(engine)
    ack(engine, "n2", 2)
    engine.handle_trigger_heartbeat(0.0)
    engine.take_commands()
    assert commit_notices(engine) == []  # n2 was idle, so the heartbeat delivered the commit index
    assert ack(engine, "n3", 2) == [ReplicateCommitted(1)]
    assert commit_notices(engine) == [("n3", log_id(1, "n1", 2))]


def test_only_a_leader_sends_commit_notices() -> None:
    engine = engine_with("n1", membership("n1 n2 n3"), log=[ZERO], committed=ZERO)
    engine.on_commit_notice_due(0.0)
    engine.handle_tell_committed(0.0)
    assert engine.take_commands() == []


# --- heartbeats -------------------------------------------------------------------------------------------------------


def test_heartbeats_are_also_sent_to_peers_with_requests_in_flight() -> None:
    """Otherwise the peer's lease would end during a long append or snapshot."""
    engine, _ = lagging()
    write(engine)
    engine.handle_tick(0.1)
    (beat,) = engine.take_commands()
    assert beat == SendHeartbeat(
        2, 1, (("n2", None), ("n3", None)), beat.seq, 0.1, engine.vote, log_id(1, "n2", 9)  # type: ignore[union-attr]
    )  # fmt: skip


@pytest.mark.claim("api-heartbeat-interval")
def test_heartbeats_do_not_drift_and_missed_ones_are_skipped() -> None:
    """A heartbeat that is 30 ms late does not move the next one; after ten missed heartbeats only one is sent."""
    engine = leading()

    def beats(now: float) -> int:
        engine.handle_tick(now)
        return sum(type(each) is SendHeartbeat for each in engine.take_commands())

    assert [beats(now) for now in (0.0, 0.13, 0.19, 0.21, 0.29, 0.32)] == [1, 1, 0, 1, 0, 1]
    for peer in ("n2", "n3"):
        answer(engine, peer, Success(store_of(peer), BLANK), sent_at=1.3)
    assert [beats(now) for now in (1.35, 1.36, 1.41)] == [1, 0, 1]


@pytest.mark.claim("api-trigger", "api-enable-heartbeat")
def test_heartbeats_can_be_switched_off_and_asked_for() -> None:
    engine = leading(enable_heartbeat=False)
    engine.handle_tick(0.2)
    assert engine.take_commands() == []
    engine.handle_trigger_heartbeat(0.2)
    (beat,) = engine.take_commands()
    assert isinstance(beat, SendHeartbeat)
