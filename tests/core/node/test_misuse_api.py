"""Wrong use of the public API gives a typed error or has a bounded effect, and never hangs."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

import pytest

from raftkit_core import Replicated, command, open_raft
from raftkit_core.config import Config, ReadPolicy, SnapshotPolicy
from raftkit_core.errors import (
    BadCommand,
    ConfigError,
    ForwardToLeader,
    Overloaded,
    RaftError,
)
from raftkit_core.node.raft import Raft
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.testing.inside import Inside
from raftkit_core.testing.virtual_time import VirtualClock
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.membership import Node

pytestmark = pytest.mark.virtual_time

VOTERS = ("n1", "n2", "n3")


def leader_only(raft: Raft) -> list[Awaitable[Any]]:
    """One call of each kind that only a leader carries out."""
    return [
        raft.client_write(Put("a", b"1")),
        raft.ensure_linearizable(),
        raft.ensure_linearizable(ReadPolicy.LEASE),
        raft.get_read_log_id(),
        raft.change_membership(["n1"]),
        raft.add_learner("n9", Node("memory:elsewhere/n9")),
        raft.set_members(["n1"]),
    ]


# --- on the wrong node ------------------------------------------------------------------------------------------------


@pytest.mark.claim(
    "rule-leader-checked-first", "api-forwardtoleader", "openraft-change-membership-on-uninitialized-node"
)
async def test_every_leader_only_call_on_a_follower_names_the_leader() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        for told in [await outcome(call) for call in leader_only(follower)]:
            assert isinstance(told, ForwardToLeader), told
            assert told.leader == leader.id
            assert told.leader_node is not None
            assert told.leader_node.peer == cluster.address(leader.id).peer
        assert leader.metrics().value.last_log_index == follower.metrics().value.last_log_index == 1


@pytest.mark.claim("rule-leader-checked-first", "openraft-change-membership-on-uninitialized-node")
async def test_without_a_leader_the_error_names_none() -> None:
    async with memory_cluster(1, initialize=False) as cluster:
        for told in [await outcome(call) for call in leader_only(cluster.raft("n1"))]:
            assert isinstance(told, ForwardToLeader), told
            assert (told.leader, told.leader_node) == (None, None)


# --- configuration ----------------------------------------------------------------------------------------------------

BAD_SETTINGS: list[tuple[str, Any]] = [
    *((name, bad) for name in ("max_payload_entries", "snapshot_chunk_bytes", "max_inflight") for bad in (0, -1, 1.5)),
    *(("heartbeat_interval_ms", bad) for bad in (0, -100, float("nan"), float("inf"), "100", True, None)),
    *(("max_clock_drift", bad) for bad in (float("nan"), 1.0, -0.1, "0.1", None)),
    ("election_timeout_max_ms", 500),
    ("election_timeout_min_ms", 1000),
    ("election_timeout_min_ms", 100),
    ("leader_lease_ms", 150),
    ("max_in_snapshot_log_to_keep", -1),
    ("replication_lag_threshold", "many"),
    ("max_entry_bytes", 2**40),
    ("snapshot_policy", "never"),
    ("snapshot_policy", SnapshotPolicy.LogsSinceLast(0)),
    ("cluster", ""),
    ("pre_vote", 1),
]


@pytest.mark.parametrize(("name", "value"), BAD_SETTINGS, ids=lambda part: str(part)[:40])
def test_a_wrong_setting_is_named_when_the_config_is_created(name: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=name.removesuffix("_min_ms").removesuffix("_max_ms")):
        Config(**{name: value})


# --- cancelling -------------------------------------------------------------------------------------------------------


async def test_a_cancelled_write_leaves_nothing_behind(canceller) -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        calls = [canceller.start(leader.client_write(Put(f"k{number}", b"1"))) for number in range(20)]
        calls += [canceller.start(leader.ensure_linearizable()) for _ in range(20)]
        for turns, call in enumerate(calls):
            if turns % 7 == 0:
                await asyncio.sleep(0)
            canceller.cancel(call)
        await asyncio.wait(calls)
        after = await leader.client_write(Put("after", b"1"))
        await cluster.applied(after.log_id.index)
        await asyncio.sleep(6)
        assert leader.metrics().value.pending_writes == 0
        assert not Inside(leader).waiting, "no future of a cancelled call is kept"
        assert len({raft.machine.digest() for raft in cluster.rafts.values()}) == 1


# --- from elsewhere ---------------------------------------------------------------------------------------------------


def in_a_thread(work: Callable[[], Any]) -> Any:
    """Run ``work`` in another thread and return its result or exception. The node's event loop is blocked meanwhile."""
    found: list[Any] = []

    def run() -> None:
        try:
            found.append(work())
        except BaseException as error:
            found.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join(60)
    assert found, "the call hung"
    return found[0]


async def test_a_call_from_the_event_loop_of_another_thread_is_refused() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)

        async def everything(raft: Raft) -> list[Any]:
            calls: list[Callable[[], Awaitable[Any]]] = [
                lambda: raft.client_write(Put("a", b"1")),
                lambda: raft.client_write_many([Put("a", b"1")]),
                lambda: raft.write(Put("a", b"1")),
                lambda: raft.read(Get("a")),
                lambda: raft.read(Get("a"), ReadPolicy.STALE),
                raft.ensure_linearizable,
                raft.get_read_log_id,
                raft.is_initialized,
                raft.status,
                raft.get_snapshot,
                lambda: raft.initialize(["n1"]),
                lambda: raft.change_membership(["n1"]),
                lambda: raft.set_members(["n1"]),
                lambda: raft.add_learner("n4", cluster.address("n4")),
                raft.transfer_leader,
                lambda: raft.with_raft_state(lambda state: None),
                lambda: raft.external_request(lambda engine, now: None),
                lambda: raft.wait(1).current_leader("nobody"),
                raft.shutdown,
            ]
            found = []
            for call in calls:
                try:
                    found.append(await call())
                except Exception as error:
                    found.append(error)
            return found

        for raft in (leader, follower):
            for told in in_a_thread(lambda raft=raft: asyncio.run(everything(raft))):
                assert type(told) is RuntimeError, told
                assert "another event loop" in str(told)
        assert (await leader.write(Put("b", b"1"))).log_id.index == 2, "nothing of it arrived"


def test_a_call_from_another_event_loop_of_the_same_thread_is_refused() -> None:
    """The node's event loop does not run during such a call, so a queued request would be lost or would hang."""
    own, other = asyncio.new_event_loop(), asyncio.new_event_loop()
    try:
        cluster = own.run_until_complete(_entered(manager := memory_cluster(1)))
        raft = own.run_until_complete(cluster.leader())

        async def everything() -> list[Any]:
            found = []
            for call in (
                lambda: raft.client_write(Put("a", b"1")),
                lambda: raft.client_write_many([Put("a", b"1")]),
                lambda: raft.write(Put("a", b"1")),
                lambda: raft.read(Get("a")),
                lambda: raft.change_membership(["n1"]),
            ):
                try:
                    found.append(await asyncio.wait_for(call(), 0.2))
                except Exception as error:
                    found.append(error)
            return found

        for _ in range(2):
            assert [type(told) for told in other.run_until_complete(everything())] == [RuntimeError] * 5
            for number in range(4):  # after several sequential writes, the node handles the next write at once
                own.run_until_complete(raft.client_write(Put("b", str(number).encode())))
        own.run_until_complete(manager.__aexit__(None, None, None))
    finally:
        own.close()
        other.close()


async def _entered(manager: Any) -> Any:
    return await manager.__aenter__()


async def test_a_call_without_an_event_loop_is_refused() -> None:
    async with memory_cluster(1, clock=VirtualClock(asyncio.get_running_loop())) as cluster:
        raft = cluster.raft("n1")
        for call in (
            lambda: raft.client_write_ff(Put("a", b"1")),
            raft.trigger().elect,
            raft.trigger().snapshot,
            raft.trigger().transfer_leader,
            lambda: raft.runtime_config().tick(False),
            lambda: raft.runtime_config().heartbeat(False),
            lambda: raft.runtime_config().elect(False),
        ):
            assert type(in_a_thread(call)) is RuntimeError
        assert in_a_thread(lambda: raft.metrics().value).current_leader == "n1", "looking is allowed"
        await raft.client_write(Put("a", b"1"))


# --- too many ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_ten_thousand_concurrent_writes_are_applied_in_order_or_refused() -> None:
    config = Config(max_uncommitted_bytes=64 * 1024)
    async with memory_cluster(3, config=config) as cluster:
        leader = await cluster.leader()
        calls = [outcome(leader.client_write(Put(f"k{number}", b"x" * 20), timeout=30)) for number in range(10_000)]
        told = await asyncio.gather(*calls)
        applied = [result.log_id.index for result in told if not isinstance(result, RaftError)]
        refused = [result for result in told if isinstance(result, RaftError)]
        assert {type(error) for error in refused} <= {Overloaded}
        assert len(applied) > 100
        assert applied == sorted(applied), "in the order of the calls"
        assert leader.metrics().value.pending_writes == 0
        assert leader.metrics().value.last_log_index == 1 + len(applied)
        await leader.client_write(Put("after", b"1"))


# --- bad commands -----------------------------------------------------------------------------------------------------


async def test_invalid_commands_never_enter_the_log() -> None:
    async with memory_cluster(3, config=Config(max_entry_bytes=1000)) as cluster:
        leader = await cluster.leader()
        before = leader.metrics().value.last_log_index
        bad: list[Any] = [None, object(), b"", b"\x00", {}, "text", 7, lambda: None, Put("k", "text"), Put(None, b"v")]  # type: ignore[arg-type]
        bad += [Put("k", b"v" * 2000), Put("k" * 5000, b""), Put("\ud800", b"v"), [[]] * 5]
        for each in bad:
            for write in (leader.client_write, leader.write):
                with pytest.raises(BadCommand):
                    await write(each)
            with pytest.raises(BadCommand):
                await leader.client_write_many([Put("fine", b"1"), each])
        assert leader.metrics().value.last_log_index == before
        assert (await leader.client_write(Put("empty", b""))).log_id.index == 2, "no bytes at all are a value"


class Tally(Replicated, name="tally/1", run_on="leader"):
    value: int

    @command
    def add(self) -> int:
        self.value += 1
        return self.value


def test_what_a_node_or_a_lock_lacks():
    opening = open_raft("n1", network="memory:", storage="memory:")
    with pytest.raises(ConfigError, match="with open_raft"):
        Tally(opening)
    with opening as raft:
        raft.initialize(["n1"])
        with raft.lock("a") as held, pytest.raises(AttributeError, match=r"held\.write"):
            held.kv_put("a", b"")
        with pytest.raises(AttributeError, match=r"status\(\)\.role"):
            _ = raft.is_leader
        assert raft.status().role == "leader"
        with pytest.raises(RaftError, match="total_seconds"):
            raft.open_session(timedelta(1))
