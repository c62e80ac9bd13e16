"""How much of its log a leader keeps for a peer that is behind."""

import pytest
from msgspec.structs import replace

from core.engine.leading import ack, answer, lagging, targets, write
from raftkit_core.engine.commands import PurgeLog, ReplicateSnapshot
from raftkit_core.engine.engine import Engine
from raftkit_core.engine.handlers.snapshot import KEPT_LEAST_BYTES, KEPT_SNAPSHOTS
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.messages import Busy, Conflict, InstallSnapshotResponse
from selftest.builders import flush, log_id, snapshot_meta, store_of

MIB = 1024 * 1024
PIECE = bytes(MIB)
"""The payload of every entry is this one object, so that a log of many MiB takes no memory."""


@pytest.fixture(autouse=True)
def purges_in_one_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let every purge finish in one step: these tests check how far the log is purged, not in how many steps."""
    monkeypatch.setattr("raftkit_core.engine.handlers.snapshot.PURGE_STEP_BYTES", 2**40)


def grown(engine: Engine, size_mib: int, snapshot_mib: int = 0) -> int:
    """Write ``size_mib`` entries of 1 MiB, replicate them to n3, and build a snapshot of the whole log. Returns the
    last purged index."""
    for _ in range(size_mib):
        write(engine, payload=PIECE)
        flush(engine)
        ack(engine, "n3", engine.state.log.last_index)
    last = engine.state.last_log_id
    assert last is not None
    engine.on_applied(last, 1.0)
    engine.on_snapshot_built(replace(snapshot_meta(last, engine.effective), size_bytes=snapshot_mib * MIB), 1.0)
    engine.take_commands()
    return index_of(engine.state.log.purged)


def sending_a_snapshot() -> Engine:
    """n1 leads in term 2 and sends n2 a snapshot up to 9; entries 10 to 13 follow it."""
    engine, commands = lagging(max_in_snapshot_log_to_keep=0, purge_batch_size=1)
    assert isinstance(commands[0], ReplicateSnapshot)
    ack(engine, "n3", 13)
    return engine


def arrived(engine: Engine) -> dict[str, tuple[LogId | None, int]]:
    """Report that the snapshot has reached n2. Returns the ranges of entries that the leader sends next, by peer."""
    assert engine.progress is not None
    response = InstallSnapshotResponse(store_of("n2"), engine.vote)
    engine.on_snapshot_sent(1, "n2", engine.progress["n2"].epoch, 9, 0.0, log_id(1, "n2", 9), response, 1.0)
    return targets(engine.take_commands())


@pytest.mark.claim("rule-follows-request-snapshot")
def test_the_log_after_a_snapshot_in_flight_is_kept() -> None:
    """Otherwise the peer would need a newer snapshot as soon as it has installed this one, endlessly."""
    engine = sending_a_snapshot()
    assert grown(engine, 3) == 9
    assert arrived(engine) == {"n2": (log_id(1, "n2", 9), 16)}
    ack(engine, "n2", 16)
    assert engine.state.log.purged == log_id(2, "n1", 16)


@pytest.mark.claim("rule-follows-request-snapshot")
@pytest.mark.parametrize("snapshot_mib", [0, 80])
def test_a_snapshot_that_never_arrives_keeps_the_log_only_up_to_a_bound(snapshot_mib: int) -> None:
    bound = max(KEPT_LEAST_BYTES // MIB, KEPT_SNAPSHOTS * snapshot_mib)
    engine = sending_a_snapshot()
    assert grown(engine, bound - 1, snapshot_mib) == 9
    assert grown(engine, 2, snapshot_mib) == engine.state.log.last_index


def catching_up() -> Engine:
    """Build a leader whose peer n2 has installed a snapshot and is catching up. The leader has a newer snapshot, but
    delays its purge for n2."""
    engine = sending_a_snapshot()
    grown(engine, 3)
    assert arrived(engine) == {"n2": (log_id(1, "n2", 9), 16)}
    return engine


def test_a_peer_that_catches_up_and_was_busy_for_a_moment_gets_entries_and_no_snapshot() -> None:
    engine = catching_up()
    answer(engine, "n2", Busy(store_of("n2")), now=5.0, sent_at=4.9)
    assert engine.progress is not None
    engine.on_replication_failed(1, "n2", engine.progress["n2"].epoch, 5.1)
    assert targets(engine.take_commands()) == {"n2": (log_id(1, "n2", 9), 16)}


def test_no_entries_are_kept_for_a_peer_that_does_not_respond() -> None:
    engine = catching_up()
    assert engine.progress is not None
    engine.on_replication_failed(1, "n2", engine.progress["n2"].epoch, 5.1)
    probe, purge = engine.take_commands()
    assert targets([probe]) == {"n2": (log_id(2, "n1", 16), 16)}, "no snapshot is read for it either"
    assert purge == PurgeLog(engine.state.io.last_io, log_id(2, "n1", 16))
    (snapshot,) = answer(engine, "n2", Conflict(store_of("n2"), 16, log_id(1, "n2", 9)), now=60.0)
    assert isinstance(snapshot, ReplicateSnapshot)


def test_the_log_is_purged_up_to_the_position_of_a_slow_peer() -> None:
    engine = catching_up()  # entries 10 to 16 are in flight to n2
    assert grown(engine, 2) == 9
    ack(engine, "n2", 16)
    assert engine.state.log.purged == log_id(2, "n1", 16), "17 and 18 are on their way"
