"""A leader handles late, repeated and conflicting answers of its peers."""

import pytest

from core.engine.leading import BLANK, ZERO, ack, answer, lagging, leading, targets, write
from raftkit_core.engine.commands import QuitLeader, SaveVote
from raftkit_core.engine.progress import ProgressState
from raftkit_core.types.messages import Busy, Conflict, HigherVote, Success
from raftkit_core.types.metrics import ServerState
from selftest.builders import elect, engine_with, flush, log_id, membership, store_of, vote


@pytest.mark.claim("rule-acks-current-epoch")
def test_a_response_of_an_earlier_epoch_counts_as_contact_but_not_as_progress() -> None:
    """An acknowledgement of a request that the leader has given up must not advance the peer's progress."""
    engine = leading()
    write(engine)
    progress = engine.progress
    assert progress is not None
    epoch = progress["n2"].epoch
    engine.on_replication_failed(engine.period, "n2", epoch, 0.0)
    engine.take_commands()
    assert answer(engine, "n2", Success(store_of("n2"), log_id(1, "n1", 2)), epoch=epoch, sent_at=7.0) == []
    assert progress["n2"].matching == BLANK
    assert engine.acked_at("n2") == 7.0


@pytest.mark.claim("api-internal-2")
def test_a_response_of_an_earlier_leadership_is_dropped() -> None:
    engine = leading()
    write(engine)
    assert answer(engine, "n2", Success(store_of("n2"), log_id(1, "n1", 2)), period=engine.period - 1) == []
    assert answer(engine, "n2", HigherVote(store_of("n2"), vote(9, "n3")), period=engine.period - 1) == []
    assert engine.is_leader


@pytest.mark.claim("rule-any-conflict-error", "api-timeout", "api-networkerror")
def test_a_failure_probes_again_after_matching_and_only_once_per_epoch() -> None:
    engine = leading()
    write(engine, 2)
    progress = engine.progress
    assert progress is not None
    epoch = progress["n2"].epoch
    engine.on_replication_failed(engine.period, "n2", epoch, 0.0)
    assert targets(engine.take_commands()) == {"n2": (BLANK, 3)}
    engine.on_replication_failed(engine.period, "n2", epoch, 0.0)
    assert engine.take_commands() == []


@pytest.mark.claim("api-append-entries-req-2")
def test_a_busy_peer_keeps_its_progress_and_is_probed_only_after_the_back_off() -> None:
    """Probing again at once would hit a peer with a full disk in a busy loop. Instead, the stream reports the failure
    when its back-off ends."""
    engine = leading()
    write(engine)
    assert answer(engine, "n2", Busy(store_of("n2")), sent_at=3.0) == []
    progress = engine.progress
    assert progress is not None
    assert (progress["n2"].matching, len(progress["n2"].inflight)) == (BLANK, 1)
    assert engine.acked_at("n2") == 3.0
    engine.on_replication_failed(engine.period, "n2", progress["n2"].epoch, 0.0)
    assert targets(engine.take_commands()) == {"n2": (BLANK, 2)}


@pytest.mark.claim("rule-any-conflict-error")
def test_a_conflict_in_the_pipeline_probes_again_and_is_no_evidence_of_lost_data() -> None:
    """The second of two pipelined requests may arrive first and conflict, and the leader may get the first one's
    acknowledgement before that conflict. The conflict then names an acknowledged entry, although the peer lost
    nothing."""
    engine = leading()
    write(engine)
    write(engine)
    progress = engine.progress
    assert progress is not None
    epoch = progress["n2"].epoch
    ack(engine, "n2", 2)
    commands = answer(engine, "n2", Conflict(store_of("n2"), 2, BLANK))
    assert progress["n2"].state is ProgressState.PROBE
    assert progress["n2"].epoch > epoch
    assert targets(commands) == {"n2": (log_id(1, "n1", 2), 3)}


@pytest.mark.claim("rule-conflicts-count-probe")
def test_a_probe_conflict_at_an_acknowledged_entry_is_evidence_of_lost_data() -> None:
    engine = leading()
    progress = engine.progress
    assert progress is not None
    engine.on_replication_failed(engine.period, "n2", progress["n2"].epoch, 0.0)
    engine.take_commands()
    assert answer(engine, "n2", Conflict(store_of("n2"), 1, None)) == []
    assert progress["n2"].state is ProgressState.REVERTED


@pytest.mark.claim("rule-conflicts-count-probe", "openraft-issue-1500-heartbeat")
def test_a_heartbeat_conflict_is_evidence_of_lost_data() -> None:
    """An idle cluster must notice a peer that lost its log."""
    engine = leading()
    engine.on_heartbeat_response(engine.period, "n2", 9, 1.0, Conflict(store_of("n2"), 1, None), 1.0)
    progress = engine.progress
    assert progress is not None
    assert progress["n2"].state is ProgressState.REVERTED


def test_acks_of_a_reverted_peer_count_for_no_further_commit() -> None:
    engine = leading()
    write(engine)
    ack(engine, "n2", 2)
    assert engine.state.committed == BLANK
    engine.on_heartbeat_response(engine.period, "n2", 9, 1.0, Conflict(store_of("n2"), 2, None), 1.0)
    engine.take_commands()
    flush(engine)
    assert engine.state.committed == BLANK, "n2 no longer holds entry 2: the leader alone is no quorum"


@pytest.mark.claim("openraft-feature-loosen-follower-log-revert")
def test_an_unbound_peer_that_lost_its_log_starts_over() -> None:
    """With ``bind=False``, a peer that lost its log is refilled instead of refused."""
    members = membership("n1 n2 n3", bound=False)
    engine = engine_with("n1", members, log=[ZERO], committed=ZERO)
    elect(engine)
    flush(engine)
    ack(engine, "n2", 1)
    engine.on_heartbeat_response(engine.period, "n2", 9, 1.0, Conflict("other", 1, None), 1.0)
    progress = engine.progress
    assert progress is not None
    assert (progress["n2"].state, progress["n2"].matching) == (ProgressState.PROBE, None)
    assert targets(engine.take_commands()) == {"n2": (BLANK, 1)}


def test_a_response_repeated_while_a_snapshot_is_sent_changes_nothing() -> None:
    engine, _ = lagging()
    assert answer(engine, "n2", Conflict(store_of("n2"), 9, None)) == []
    progress = engine.progress
    assert progress is not None
    assert (progress["n2"].state, len(progress["n2"].inflight)) == (ProgressState.SNAPSHOT, 1)


@pytest.mark.claim("api-internal")
@pytest.mark.parametrize("reported", [vote(3, "n3"), vote(3, "n3", committed=True)])
def test_a_higher_vote_ends_leadership_and_is_adopted_as_uncommitted(reported: object) -> None:
    engine = leading()
    commands = answer(engine, "n2", HigherVote(store_of("n2"), reported))  # type: ignore[arg-type]
    io_id = engine.state.io.last_io
    assert commands == [SaveVote(io_id, vote(3, "n3")), QuitLeader(1, "T3-n3- is greater")]
    assert (engine.state.server_state, engine.known_leader) == (ServerState.FOLLOWER, None)


def test_a_higher_vote_from_a_foreign_store_does_not_end_leadership() -> None:
    engine = leading()
    assert answer(engine, "n2", HigherVote("wiped", vote(3, "n3"))) == []
    assert engine.is_leader


def test_a_former_leader_waits_a_whole_timeout_before_it_campaigns() -> None:
    """The former leader's election timer ran out long ago. If it campaigned at once, it would disturb its successor."""
    engine = leading()
    answer(engine, "n2", HigherVote(store_of("n2"), vote(3, "n3")), now=30.0)
    flush(engine)
    engine.handle_tick(30.1)
    assert engine.take_commands() == []
    engine.handle_tick(30.6)
    assert engine.take_commands() != []
