"""Building snapshots, and purging the log before them."""

import pytest
from msgspec.structs import replace

from core.engine.following import LEADER, THREE, ZERO, following
from core.engine.snapshot_checks import DONE, installed, receive
from raftkit_core.config import LogBytesSinceLast, LogsSinceLast, Never
from raftkit_core.engine.commands import BuildSnapshot, Commit, DeleteConflictLog, PurgeLog, Respond
from raftkit_core.engine.engine import Engine
from raftkit_core.engine.handlers.snapshot import PURGE_STEP_BYTES, PURGE_STEP_ENTRIES
from raftkit_core.errors import StorageCorrupt
from raftkit_core.types.messages import AppendEntriesRequest
from selftest.builders import entry, flush, log_id, log_ids, snapshot_meta


def commit(engine: Engine, index: int) -> list[object]:
    prev = engine.state.last_log_id
    assert prev is not None
    items = [entry(log_id(3, "n3", number)) for number in range(prev.index + 1, index + 1)]
    engine.handle_append_entries(AppendEntriesRequest(LEADER, prev, items, log_id(3, "n3", index), 500), 7, 1.0)
    return list(engine.take_commands())


# --- build ------------------------------------------------------------------------------------------------------------


@pytest.mark.claim("api-snapshot-policy")
def test_the_policy_counts_committed_entries_since_the_last_snapshot() -> None:
    engine = following(settings={"snapshot_policy": LogsSinceLast(8)})
    assert BuildSnapshot() not in commit(engine, 6)
    assert commit(engine, 7)[1] == BuildSnapshot()
    assert BuildSnapshot() not in commit(engine, 16)
    engine.on_applied(log_id(3, "n3", 7), 1.0)
    engine.on_snapshot_built(snapshot_meta(log_id(3, "n3", 7), THREE), 1.0)
    assert engine.take_commands() == [], "nothing more is applied: another build would give the same again"
    engine.on_applied(log_id(3, "n3", 16), 1.0)
    assert BuildSnapshot() in engine.take_commands(), "nine more were committed while it was built"


@pytest.mark.claim("api-snapshot-policy")
def test_the_policy_counts_bytes_since_the_last_snapshot() -> None:
    engine = following(settings={"snapshot_policy": LogBytesSinceLast(3)})
    assert BuildSnapshot() not in commit(engine, 7)
    assert BuildSnapshot() in commit(engine, 8)
    engine.on_snapshot_built(snapshot_meta(log_id(3, "n3", 8), THREE), 1.0)
    assert engine.take_commands() == []
    assert BuildSnapshot() not in commit(engine, 10)
    assert BuildSnapshot() in commit(engine, 11)


@pytest.mark.parametrize("policy", [Never(), LogsSinceLast(1000)])
def test_a_snapshot_triggered_during_a_build_is_built_next(policy: object) -> None:
    """If the trigger were dropped, nothing would request the snapshot again on an idle node."""
    engine = following(settings={"snapshot_policy": policy})
    engine.handle_trigger_snapshot()
    assert engine.take_commands() == [BuildSnapshot()]
    commit(engine, 7)
    engine.handle_trigger_snapshot()
    assert engine.take_commands() == []
    engine.on_snapshot_built(snapshot_meta(log_id(1, "n1", 2), THREE), 1.0)
    assert engine.take_commands() == [BuildSnapshot()]
    engine.on_snapshot_built(snapshot_meta(log_id(3, "n3", 7), THREE), 1.0)
    assert engine.take_commands() == []


@pytest.mark.claim("api-install-may-overlap")
def test_a_snapshot_triggered_during_an_install_is_built_next() -> None:
    engine = following(settings={"snapshot_policy": Never()})
    meta = snapshot_meta(log_id(3, "n3", 9), THREE)
    receive(engine, meta)
    engine.handle_trigger_snapshot()
    assert engine.take_commands() == []
    engine.on_snapshot_install_failed(7, StorageCorrupt("no", subject="snapshot", verb="write"), 0.0)
    assert BuildSnapshot() in engine.take_commands()


def test_a_trigger_that_the_finished_build_satisfies_builds_no_second_one() -> None:
    engine = following(settings={"snapshot_policy": Never()})
    engine.handle_trigger_snapshot()
    engine.handle_trigger_snapshot()
    engine.take_commands()
    engine.on_snapshot_built(snapshot_meta(log_id(1, "n1", 2), THREE), 1.0)
    assert engine.take_commands() == []


def test_after_a_build_without_a_result_the_policy_requests_another() -> None:
    engine = following(settings={"snapshot_policy": LogBytesSinceLast(2)})
    assert BuildSnapshot() in commit(engine, 7)
    engine.on_snapshot_built(None, 1.0)
    assert engine.take_commands() == []
    assert BuildSnapshot() in commit(engine, 8)


def test_of_two_snapshots_at_the_same_log_id_the_first_is_kept() -> None:
    engine = following(settings={"max_in_snapshot_log_to_keep": 0, "purge_batch_size": 1})
    first = snapshot_meta(log_id(1, "n1", 2), THREE, snapshot_id="a1")
    for meta in (first, snapshot_meta(log_id(1, "n1", 2), THREE, snapshot_id="b2")):
        engine.handle_trigger_snapshot()
        engine.on_snapshot_built(meta, 1.0)
    assert engine.state.snapshot == first
    assert engine.take_commands() == [BuildSnapshot(), PurgeLog(1, log_id(1, "n1", 2)), BuildSnapshot()]


@pytest.mark.claim("api-install-may-overlap")
def test_an_older_snapshot_than_the_current_one_changes_nothing() -> None:
    current = snapshot_meta(log_id(1, "n1", 2), THREE)
    engine = following(snapshot=current)
    engine.on_snapshot_built(snapshot_meta(log_id(1, "n1", 1), THREE), 1.0)
    assert engine.state.snapshot == current


# --- purge ------------------------------------------------------------------------------------------------------------


@pytest.mark.claim("api-max-snapshot-log", "api-purge-batch-size")
@pytest.mark.parametrize(
    ("keep", "batch", "purged"),
    [
        (0, 1, 4),
        (1, 1, 3),
        (2, 3, 2),
        (2, 4, None),  # only three entries may be purged, fewer than the batch size
        (5, 1, None),
        (9, 1, None),
    ],
)
def test_a_purge_after_a_snapshot_keeps_some_entries_and_needs_a_full_batch(
    keep: int, batch: int, purged: int | None
) -> None:
    engine = following(
        committed=log_id(2, "n2", 5), settings={"max_in_snapshot_log_to_keep": keep, "purge_batch_size": batch}
    )
    engine.on_snapshot_built(snapshot_meta(log_id(2, "n2", 4), THREE), 1.0)
    upto = None if purged is None else engine.log_id_at(purged)
    assert engine.take_commands() == ([] if upto is None else [PurgeLog(1, upto)])


@pytest.mark.claim("api-defensive-8")
@pytest.mark.parametrize(("index", "purged"), [(0, 0), (3, 3), (4, 4), (99, 4), (-1, None)])
def test_a_purge_on_request_stops_at_the_snapshot(index: int, purged: int | None) -> None:
    engine = following(committed=log_id(2, "n2", 5), snapshot=snapshot_meta(log_id(2, "n2", 4), THREE))
    upto = None if purged is None else engine.log_id_at(purged)
    engine.handle_trigger_purge(index, 1.0)
    assert engine.take_commands() == ([] if upto is None else [PurgeLog(1, upto)])


def test_an_interrupted_purge_continues_at_the_next_start() -> None:
    engine = following(
        committed=log_id(2, "n2", 5),
        applied=log_id(2, "n2", 5),
        snapshot=snapshot_meta(log_id(2, "n2", 4), THREE),
        settings={"max_in_snapshot_log_to_keep": 1, "purge_batch_size": 1},
        started=False,
    )
    engine.startup(0.0)
    assert engine.take_commands() == [PurgeLog(1, log_id(2, "n2", 3))]


@pytest.mark.claim("api-defensive-8")
def test_without_a_snapshot_nothing_is_purged() -> None:
    engine = following()
    engine.handle_trigger_purge(2, 1.0)
    assert engine.take_commands() == []


def test_a_purge_below_what_is_purged_writes_nothing() -> None:
    at = log_id(1, "n1", 2)
    engine = following(
        log=log_ids(log_id(2, "n2", 3), log_id(2, "n2", 5), purged=at),
        committed=log_id(2, "n2", 4),
        snapshot=snapshot_meta(log_id(2, "n2", 4), THREE),
    )
    engine.handle_trigger_purge(1, 1.0)
    assert engine.take_commands() == []


def test_a_build_that_finishes_during_an_install_purges_nothing() -> None:
    """The published snapshot is then the leader's, while this log has uncommitted entries of its own at those indexes.
    Purging up to one of them would make the next append stop the node."""
    engine = following(settings={"max_in_snapshot_log_to_keep": 0, "purge_batch_size": 1})
    engine.handle_trigger_snapshot()
    assert BuildSnapshot() in engine.take_commands()
    assert engine.log_id_at(4) == log_id(2, "n2", 4)
    published = snapshot_meta(log_id(3, "n3", 4), THREE)
    receive(engine, published)
    engine.on_snapshot_built(published, 1.0)
    assert engine.take_commands() == []
    assert (engine.state.snapshot, engine.state.log.purged) == (None, None)
    assert installed(engine, published) == [
        DeleteConflictLog(1, 3),
        PurgeLog(2, log_id(3, "n3", 4)),
        Respond(2, 7, DONE, LEADER),
    ]
    assert engine.state.snapshot == published


def long_log(last: int) -> Engine:
    """n1 follows n3 with ``last`` entries, all committed, and keeps none behind a snapshot."""
    return following(
        log=[ZERO, log_id(2, "n2", 1), log_id(2, "n2", last)],
        committed=log_id(2, "n2", last),
        settings={"max_in_snapshot_log_to_keep": 0, "purge_batch_size": 1, "enable_elect": False},
    )


def test_a_long_purge_goes_in_steps_each_after_the_one_before_is_durable() -> None:
    """Deleting everything at once takes a store seconds, and would block writes for that long."""
    engine = long_log(3000)
    step = PURGE_STEP_ENTRIES
    engine.on_snapshot_built(snapshot_meta(log_id(2, "n2", 3000), THREE), 1.0)
    assert engine.take_commands() == [PurgeLog(1, log_id(2, "n2", step - 1))]
    engine.handle_trigger_purge(3000, 1.1)
    assert engine.take_commands() == [], "the first step is not durable yet"
    assert flush(engine, 1.2) == [PurgeLog(2, log_id(2, "n2", 2 * step - 1))]
    assert flush(engine, 1.3) == [PurgeLog(3, log_id(2, "n2", 3000))]
    assert flush(engine, 1.4) == []
    assert engine.state.log.purged == log_id(2, "n2", 3000)


@pytest.mark.parametrize(("size_bytes", "step"), [(PURGE_STEP_BYTES // 8, 8), (4 * PURGE_STEP_BYTES, 1)])
def test_a_step_of_a_purge_deletes_fewer_entries_if_they_are_large(size_bytes: int, step: int) -> None:
    engine = long_log(99)
    engine.state.log_sizes.append(99, 100 * size_bytes)
    engine.on_snapshot_built(snapshot_meta(log_id(2, "n2", 99), THREE), 1.0)
    assert [order.upto.index for order in engine.take_commands() if isinstance(order, PurgeLog)] == [step - 1]


def test_a_purge_keeps_up_with_batches_that_are_larger_than_its_steps() -> None:
    engine = long_log(9000)
    engine.on_snapshot_built(snapshot_meta(log_id(2, "n2", 9000), THREE), 1.0)
    commit(engine, 9000 + 3000)
    flush(engine, 1.1)
    assert engine.state.log.first_index == 2 * PURGE_STEP_ENTRIES + 3000


def test_a_synchronous_store_also_purges_in_steps() -> None:
    engine = long_log(3000)
    engine.on_snapshot_built(snapshot_meta(log_id(2, "n2", 3000), THREE), 1.0)
    engine.take_commands()
    assert flush(engine, 1.0) == [], "in the same turn"
    engine.handle_tick(1.1)
    assert engine.take_commands() == [PurgeLog(2, log_id(2, "n2", 2 * PURGE_STEP_ENTRIES - 1))]


def test_an_install_ends_a_long_purge() -> None:
    engine = long_log(3000)
    engine.on_snapshot_built(snapshot_meta(log_id(2, "n2", 3000), THREE), 1.0)
    engine.take_commands()
    at = log_id(3, "n3", 5000)
    meta = snapshot_meta(at, THREE)
    receive(engine, meta)
    assert PurgeLog(2, at) in installed(engine, meta)
    assert flush(engine, 2.0) == []


def durable(**settings: object) -> Engine:
    defaults = {"max_in_snapshot_log_to_keep": 1, "purge_batch_size": 1}
    return following(machine_is_durable=True, settings=defaults | settings)


def applied(engine: Engine, index: int) -> list[object]:
    at = engine.log_id_at(index)
    assert at is not None
    engine.on_applied(at, 1.0)
    return list(engine.take_commands())


# --- a durable machine ------------------------------------------------------------------------------------------------


@pytest.mark.claim("api-snapshot-policy")
@pytest.mark.parametrize("policy", [LogsSinceLast(4), LogBytesSinceLast(4)])
def test_a_durable_machine_builds_nothing_by_policy_and_purges_behind_what_it_has_applied(policy: object) -> None:
    engine = durable(snapshot_policy=policy)
    commands = commit(engine, 9)
    assert BuildSnapshot() not in commands
    assert not any(isinstance(command, PurgeLog) for command in commands), "committed, but not applied yet"
    assert applied(engine, 9) == [PurgeLog(engine.state.io.last_io, log_id(3, "n3", 8))], "one entry is kept"
    assert engine.state.snapshot is None
    engine.state.check()
    assert [applied(commit_to(engine, index), index) for index in (10, 11, 12)] == [[], [], []]
    assert applied(commit_to(engine, 13), 13) == [PurgeLog(engine.state.io.last_io, log_id(3, "n3", 12))]


def commit_to(engine: Engine, index: int) -> Engine:
    commit(engine, index)
    return engine


@pytest.mark.claim("api-defensive-8")
def test_the_purge_behind_a_durable_machine_goes_no_further_than_it_has_applied() -> None:
    engine = durable(snapshot_policy=LogsSinceLast(4), max_in_snapshot_log_to_keep=0)
    commit(engine, 20)
    assert applied(engine, 6) == [PurgeLog(engine.state.io.last_io, log_id(3, "n3", 6))]


def test_with_policy_never_a_durable_machine_s_log_is_purged_only_on_request() -> None:
    engine = durable(snapshot_policy=Never())
    commit(engine, 20)
    assert applied(engine, 18) == []
    engine.handle_trigger_purge(99, 1.0)
    assert engine.take_commands() == [PurgeLog(engine.state.io.last_io, log_id(3, "n3", 18))]


def test_a_snapshot_asked_of_a_durable_machine_is_built() -> None:
    engine = durable(snapshot_policy=LogsSinceLast(4))
    engine.handle_trigger_snapshot()
    assert engine.take_commands() == [BuildSnapshot()]


@pytest.mark.claim("rule-durable-machine-gives")
def test_the_policy_purges_nothing_while_a_durable_machine_builds_a_snapshot() -> None:
    """The peer that gets the snapshot needs the entries after it. If they were purged, it would need another snapshot,
    endlessly."""
    engine = durable(snapshot_policy=LogsSinceLast(4))
    engine.handle_trigger_snapshot()
    commit(engine, 20)
    assert applied(engine, 20) == []
    engine.on_snapshot_built(snapshot_meta(log_id(1, "n1", 2), THREE), 1.0)
    assert engine.take_commands() == [PurgeLog(engine.state.io.last_io, log_id(1, "n1", 1))], "behind the snapshot only"
    commit(engine, 21)
    assert applied(engine, 21) == [PurgeLog(engine.state.io.last_io, log_id(3, "n3", 20))]


def test_a_durable_machine_purges_only_when_the_log_is_as_large_as_its_last_snapshot() -> None:
    engine = durable(snapshot_policy=LogBytesSinceLast(2), max_in_snapshot_log_to_keep=0)
    engine.handle_trigger_snapshot()
    meta = replace(snapshot_meta(log_id(1, "n1", 2), THREE), size_bytes=10)
    engine.on_snapshot_built(meta, 1.0)
    engine.take_commands()
    commit(engine, 14)
    assert applied(engine, 14) == [], "nine bytes since the view of ten was taken"
    commit(engine, 15)
    assert applied(engine, 15) == [PurgeLog(engine.state.io.last_io, log_id(3, "n3", 15))]


# --- apply ------------------------------------------------------------------------------------------------------------


def test_committed_entries_that_were_not_applied_are_applied_at_the_start() -> None:
    engine = following(applied=ZERO, started=False)
    engine.startup(0.0)
    assert engine.take_commands() == [Commit(1, log_id(1, "n1", 2))]


@pytest.mark.claim("api-defensive-6")
def test_the_applied_index_never_decreases() -> None:
    engine = following()
    engine.on_applied(log_id(1, "n1", 1), 1.0)
    assert engine.state.applied == log_id(1, "n1", 2)
