"""Every node accepts reads and writes, and forwards them to the leader."""

import asyncio
from typing import Any

import pytest
from cluster_steps import ALL, others

from raftkit_core.config import Config, ReadPolicy
from raftkit_core.errors import ForwardToLeader, OutcomeUnknown, Overloaded
from raftkit_core.network.disturbances import DROP
from raftkit_core.runtime.pending import ClientWriteResponse
from raftkit_core.state_machine.nesting import MAX_COMMAND_DEPTH
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.testing.inside import Inside
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.messages import ForwardRequest
from raftkit_core.types.operations import Write

pytestmark = pytest.mark.virtual_time


async def test_every_node_accepts_writes_and_reads() -> None:
    async with memory_cluster(3, ["n4"]) as cluster:
        for number, node_id in enumerate([*ALL, "n4"]):
            response = await cluster.raft(node_id).write(Put(f"k{number}", node_id.encode()))
            assert response.data.changed
            for policy in (ReadPolicy.READ_INDEX, ReadPolicy.LEASE):
                for reader in [*ALL, "n4"]:
                    found = await cluster.raft(reader).read(Get(f"k{number}"), policy)
                    assert found.value == node_id.encode()


async def test_a_forwarded_write_takes_one_hop_with_its_remaining_time() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        seen = []

        def look(src: NodeId, dst: NodeId, kind: str, message: object) -> None:
            if kind == "forward":
                seen.append((src, dst, message.timeout_ms))  # type: ignore[attr-defined]

        cluster.hub.pre_hook = look
        follower = others(leader)[0]
        await cluster.raft(follower).write(Put("a", b"1"), timeout=3.0)
        assert seen == [(follower, leader.id, 3000)]


async def test_writes_that_wait_for_a_leader_are_bounded_and_not_encoded_again_and_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A node without a responding leader holds ``max_uncommitted_bytes`` of writes; further ones are refused at
    once."""
    async with memory_cluster(3, config=Config(max_uncommitted_bytes=10_000)) as cluster:
        follower = cluster.raft(others(await cluster.leader())[0])
        cluster.hub.isolate(follower.id)
        await asyncio.sleep(2)
        decode = follower.machine.codec.decode_command
        attempts = []
        monkeypatch.setattr(
            follower.machine.codec, "decode_command", lambda body: attempts.append(body) or decode(body)
        )
        writes = [
            asyncio.ensure_future(outcome(follower.write(Put(f"k{n}", bytes(4000)), timeout=9))) for n in range(5)
        ]
        await asyncio.sleep(0.01)
        assert [write.done() for write in writes] == [False, False, True, True, True]
        for write in writes[2:]:
            refusal = write.result()
            assert isinstance(refusal, Overloaded)
            assert refusal.outcome == "not_applied"
        await asyncio.sleep(4)
        assert 2 <= len(attempts) <= 8, "four seconds of two writes"
        cluster.hub.heal()
        assert [type(await write) for write in writes[:2]] == [ClientWriteResponse] * 2
        await follower.write(Put("k", bytes(4000)))


async def test_a_forwarded_command_that_is_nested_too_deeply_is_refused() -> None:
    class Count(SimpleStateMachine):
        state_type = Any
        applied = 0

        def apply(self, command: object) -> int:
            self.applied += 1
            return self.applied

        def get_state(self) -> int:
            return self.applied

        def set_state(self, state: int) -> None:
            self.applied = state

    async with memory_cluster(3, machine=Count) as cluster:
        leader = await cluster.leader()
        follower = cluster.raft(others(leader)[0])
        for levels in (MAX_COMMAND_DEPTH + 1, 950):
            # The state machine's codec does not limit the nesting depth itself.
            told = await outcome(follower.call(Write(b"\x91" * levels + b"\x00"), timeout=1.0))
            assert (told.code, told.outcome) == ("BAD_COMMAND", "not_applied")
        assert (await follower.write([0])).data == 1


async def test_a_forwarded_request_is_never_forwarded_again() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        one, two = (cluster.raft(node_id) for node_id in others(leader))
        forwarded: list[ForwardRequest] = []

        def look(_src: NodeId, _dst: NodeId, _kind: str, message: object) -> None:
            if isinstance(message, ForwardRequest):
                forwarded.append(message)

        cluster.hub.pre_hook = look
        await one.write(Put("a", b"1"))
        with pytest.raises(ForwardToLeader) as refused:
            await Inside(two).service.forward(forwarded[0], PeerIdentity(one.id, one.store_id))
        assert len(forwarded) == 1
        assert refused.value.leader == leader.id


async def test_a_lost_response_to_a_forwarded_write_leaves_the_outcome_unknown() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = cluster.raft(others(leader)[0])
        await follower.write(Put("warm", b"up"))
        task = asyncio.ensure_future(follower.write(Put("a", b"1"), timeout=1.0))
        await asyncio.sleep(0)
        cluster.hub.cut(leader.id, follower.id)
        with pytest.raises(OutcomeUnknown):
            await task
        cluster.hub.heal()
        assert (await leader.read(Get("a"))).value == b"1", "it had been applied"


async def test_a_lost_forwarded_request_leaves_the_outcome_unknown() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = cluster.raft(others(leader)[0])
        cluster.hub.pre_hook = lambda _src, _dst, kind, _message: DROP if kind == "forward" else None
        with pytest.raises(OutcomeUnknown):
            await follower.write(Put("a", b"1"), timeout=1.0)


async def test_a_node_that_dies_while_forwarding_leaves_the_outcome_unknown() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = cluster.raft(others(leader)[0])
        await follower.write(Put("warm", b"up"))
        cluster.hub.latency = 0.05
        task = asyncio.ensure_future(follower.write(Put("a", b"1"), timeout=5.0))
        await asyncio.sleep(0.06)
        await cluster.kill(follower.id)
        with pytest.raises(OutcomeUnknown):
            await task
        cluster.hub.latency = 0.0
        await asyncio.sleep(1)
        assert (await leader.read(Get("a"))).value == b"1", "it was under way, and is applied"


async def test_a_write_waits_for_the_next_leader_until_its_deadline() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = cluster.raft(others(leader)[0])
        await cluster.kill(leader.id)
        response = await follower.write(Put("a", b"1"), timeout=10.0)
        assert response.data.changed


async def test_a_write_to_a_leader_that_shuts_down_is_done_by_the_next_one() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = cluster.raft(others(leader)[0])
        stopping = asyncio.ensure_future(cluster.stop(leader.id))
        results = await asyncio.gather(*(outcome(follower.write(Put(f"k{n}", b"v"))) for n in range(20)))
        await stopping
        for number, result in enumerate(results):
            assert isinstance(result, ClientWriteResponse | OutcomeUnknown), result
            if isinstance(result, ClientWriteResponse):
                assert await follower.read(Get(f"k{number}")) is not None


async def test_without_a_cluster_the_error_says_how_to_make_one() -> None:
    async with memory_cluster(1, initialize=False) as cluster:
        for call in (
            cluster.raft("n1").write(Put("a", b"1"), timeout=0.5),
            cluster.raft("n1").read(Get("a"), timeout=0.5),
        ):
            with pytest.raises(ForwardToLeader) as refused:
                await call
            assert "raftkit status" in str(refused.value.hint)


@pytest.mark.slow
async def test_writes_that_wait_for_a_leader_do_not_keep_the_event_loop_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    run, steps = asyncio.Handle._run, 0

    def counting(handle: asyncio.Handle) -> None:
        nonlocal steps
        steps += 1
        run(handle)

    async def steps_in_a_second() -> int:
        before = steps
        await asyncio.sleep(1)
        return steps - before

    monkeypatch.setattr(asyncio.Handle, "_run", counting)
    async with memory_cluster(3) as cluster:
        follower = cluster.raft(others(await cluster.leader())[0])
        cluster.hub.isolate(follower.id)
        await asyncio.sleep(2)
        idle = await steps_in_a_second()
        writes = [asyncio.ensure_future(follower.write(Put(f"k{n}", b""), timeout=20)) for n in range(1_000)]
        await asyncio.sleep(1)
        assert await steps_in_a_second() < idle + 100
        cluster.hub.heal()
        assert len(await asyncio.gather(*writes)) == 1_000
