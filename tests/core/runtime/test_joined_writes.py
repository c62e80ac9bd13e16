"""Concurrent writes share a message and an append, and do not affect each other."""

import asyncio
from typing import Any

import pytest
from cluster_steps import sizes_of_appends

from raftkit_core.config import Config, ReadPolicy
from raftkit_core.errors import BadCommand, Fatal, Overloaded
from raftkit_core.kv.codec import KvCodec
from raftkit_core.node.raft import Raft
from raftkit_core.runtime import inbox
from raftkit_core.runtime.proposals import BUSY_ENTRIES, GATHER_SECONDS
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.testing.inside import Inside
from raftkit_core.types.entry import NORMAL, Envelope, encode_body, encode_envelope, envelope_head
from raftkit_core.types.kv import Get, Put

pytestmark = pytest.mark.virtual_time


async def write_all(leader: Raft, commands: list[Put]) -> list[Any]:
    return await asyncio.gather(*(outcome(leader.client_write(command)) for command in commands))


async def test_concurrent_writes_share_an_append_and_get_their_own_results() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        sent = sizes_of_appends(cluster)
        done = await write_all(leader, [Put(f"k{number}", b"v") for number in range(50)])
        assert sent == [50]
        first = done[0].log_id.index
        assert [each.log_id.index for each in done] == list(range(first, first + 50))
        assert [each.data.revision for each in done] == list(range(first, first + 50))


async def test_a_read_between_writes_keeps_its_position_in_the_queue() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        sent = sizes_of_appends(cluster)
        before = [leader.client_write_ff(Put("k", b"1")) for _ in range(2)]
        read = asyncio.ensure_future(leader.read(Get("k"), ReadPolicy.READ_INDEX))
        await asyncio.sleep(0)
        after = leader.client_write_ff(Put("k", b"2"))
        await asyncio.gather(*before, after)
        assert (await read).value in (b"1", b"2")
        assert sent == [2, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("waiting", "value", "appends"),
    [(BUSY_ENTRIES, b"v", 1), (BUSY_ENTRIES - 1, b"v", 2), (BUSY_ENTRIES, bytes(inbox.FULL_BATCH_BYTES), 2)],
    ids=["many wait", "few wait", "large"],
)
async def test_small_writes_gather_for_a_moment_while_many_wait_for_a_quorum(waiting, value, appends) -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("k", b"v"))
        cluster.hub.isolate(leader.id)
        futures = [leader.client_write_ff(Put("k", b"v")) for _ in range(waiting)]
        await asyncio.sleep(0.001)
        before = len(cluster.log(leader.id))
        futures.append(leader.client_write_ff(Put("k", value)))
        await asyncio.sleep(GATHER_SECONDS / 2)
        assert len(cluster.log(leader.id)) - before == appends - 1
        futures.append(leader.client_write_ff(Put("k", value)))
        await asyncio.sleep(GATHER_SECONDS + 0.001)
        assert len(cluster.log(leader.id)) - before == 2
        cluster.hub.heal()
        await asyncio.gather(*futures)


async def test_gathered_writes_go_on_as_soon_as_the_earlier_ones_are_committed() -> None:
    async with memory_cluster(3) as cluster:
        leader, loop = await cluster.leader(), asyncio.get_running_loop()
        await leader.client_write(Put("k", b"v"))
        sent, began = sizes_of_appends(cluster), loop.time()
        futures = [leader.client_write_ff(Put("k", b"v")) for _ in range(BUSY_ENTRIES)]
        await asyncio.sleep(0)
        await asyncio.gather(*futures, leader.client_write(Put("k", b"v")))
        assert (sent, loop.time()) == ([BUSY_ENTRIES, 1], began)


async def test_an_inbox_message_holds_a_limited_number_of_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox, "MAX_JOINED", 4)
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        futures = [leader.client_write_ff(Put("k", b"v")) for _ in range(9)]
        assert Inside(leader).queued == [4, 4, 1]
        await asyncio.gather(*futures)
        assert Inside(leader).queued == []


async def test_concurrent_large_writes_are_appended_within_the_byte_limit() -> None:
    """The writes wait in one queued request. Each append takes them in order, as many as fit its byte limit, but at
    least one."""
    async with memory_cluster(3, config=Config(max_uncommitted_bytes=10_000, max_entry_bytes=30_000)) as cluster:
        leader = await cluster.leader()
        sent = sizes_of_appends(cluster)
        commands = [Put(f"k{at}", b"x" * size) for at, size in enumerate((4000, 4000, 3000, 20_000, 9000, 100))]
        futures = [leader.client_write_ff(command) for command in commands]
        assert Inside(leader).queued == [6]
        done = await asyncio.gather(*(outcome(future) for future in futures))
        assert Inside(leader).queued == []
        first = done[0].log_id.index
        taken = [each.log_id.index - first for each in done if not isinstance(each, Overloaded)]
        assert taken == list(range(sum(sent)))
        assert sent[0] == 2
        assert await leader.read(Get("k1"))


async def test_an_inconsistent_write_message_stops_the_node() -> None:
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        core = leader._core
        futures = [leader.client_write_ff(Put("k", b"v")) for _ in range(3)]
        core.inbox.requests[0].payloads.append(b"")  # type: ignore[union-attr]  # as if the second half of a call had not happened
        futures.append(leader.client_write_ff(Put("k", b"w")))
        done = await asyncio.gather(*futures, return_exceptions=True)
        assert [(type(each), getattr(each, "outcome", None)) for each in done] == [(Fatal, "not_applied")] * 4
        assert isinstance(core.fatal, AssertionError)


@pytest.mark.parametrize(("limit", "most"), [("MAX_QUEUED", 20), ("MAX_QUEUED_BYTES", 20 * 1024)])
async def test_the_inbox_limits_count_every_write(monkeypatch: pytest.MonkeyPatch, limit: str, most: int) -> None:
    monkeypatch.setattr(inbox, limit, most)
    monkeypatch.setattr(inbox, "MAX_JOINED", 4)
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        taken: list[asyncio.Future[Any]] = []
        with pytest.raises(Overloaded):
            taken.extend(leader.client_write_ff(Put("k", bytes(1000))) for _ in range(100))
        assert 16 <= len(taken) <= 24
        await asyncio.gather(*taken)
        await leader.client_write(Put("k", b"v"))


async def test_writes_beyond_the_byte_limit_are_refused_individually() -> None:
    async with memory_cluster(3, config=Config(max_uncommitted_bytes=10_000)) as cluster:
        leader = await cluster.leader()
        cluster.hub.cut("n1", "n2")
        cluster.hub.cut("n1", "n3")
        first = leader.client_write_ff(Put("k", b"x" * 4000))
        await asyncio.sleep(0.001)
        alone = [leader.client_write_ff(Put("k", b"x" * 2500)) for _ in range(3)]
        whole = await leader.client_write_many([Put("m", b"x" * 400) for _ in range(3)])
        assert [future.done() for future in (first, *alone)] == [False, False, False, True]
        assert isinstance(alone[2].exception(), Overloaded)
        assert [type(each) for each in whole] == [Overloaded] * 3, "one request is refused as a whole"
        cluster.hub.heal()
        await asyncio.gather(first, *alone[:2])
        await leader.client_write(Put("k", b"x" * 4000))


async def test_a_damaged_entry_does_not_affect_its_neighbours() -> None:
    """Decoding a batch in one call must give the same commands as decoding each entry alone. A damaged body must not
    consume bytes of its neighbours."""
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        core = leader._core
        good = encode_envelope(Envelope(1, "kv/1", 0, 0, 0, KvCodec().encode_command(Put("k", b"v"))))
        damaged = [
            encode_envelope(Envelope(1, "kv/1", 0, 0, 0, b"\x93\xa3put\xa1k")),
            encode_envelope(Envelope(1, "kv/1", 0, 0, 0, KvCodec().encode_command(Put("k", b"v")) + b"\xc0")),
            good + b"\x01",
            b"\xc1",
            encode_envelope(Envelope(1, "other/1", 0, 0, 0, b"")),
        ]
        futures = [core.propose(payload, 5.0) for bad in damaged for payload in (good, bad, good)]
        done = await asyncio.gather(*futures, return_exceptions=True)
        assert [isinstance(each, Exception) for each in done] == [False, True, False] * 5
        assert [isinstance(each, BadCommand) for each in done[1::3]] == [True] * 4 + [False]
        last = leader.metrics().value.last_log_index or 0
        await cluster.applied(last)
        assert len({cluster.raft(node_id).machine.digest() for node_id in ("n1", "n2", "n3")}) == 1


async def test_a_leader_applies_its_own_commands_without_decoding_them_again() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = cluster.raft(next(node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id))
        applied: dict[str, list[Any]] = {leader.id: [], follower.id: []}
        for raft in (leader, follower):
            watch_applied(raft, applied[raft.id])
        commands = [Put(f"k{number}", b"v" * number) for number in range(1, 4)]
        await write_all(leader, commands)
        commands.append(Put("k9", bytearray(b"v")))  # type: ignore[arg-type]
        commands[-1].value.append(1)  # type: ignore[attr-defined]
        written = leader.client_write_ff(commands[-1])
        commands[-1].value.append(2)  # type: ignore[attr-defined]
        done = await written
        async with leader.open_session() as session:
            again = await session.write(Put("k1", b"once"))
        await cluster.applied(again.log_id.index)
        expected = [*commands[:3], Put("k9", b"v\x01"), Put("k1", b"once")]
        assert applied[leader.id] == applied[follower.id] == expected
        assert [ours is theirs for ours, theirs in zip(applied[leader.id], commands, strict=False)] == [
            True,
            True,
            True,
            False,
        ], "what a caller can still change is not what is applied"
        assert not any(ours is theirs for ours, theirs in zip(applied[follower.id], commands, strict=False))
        assert done.data.revision < again.data.revision
        assert leader.machine.digest() == follower.machine.digest()


def watch_applied(raft: Raft, commands: list[Any]) -> None:
    apply = raft.machine.apply

    def noted(batch: Any) -> Any:
        commands.extend(entry.command for entry in batch.entries)
        return apply(batch)

    raft.machine.apply = noted


async def test_a_codec_without_batch_methods_works() -> None:
    class OneByOne:
        def __init__(self) -> None:
            codec = KvCodec()
            self.encode_command, self.decode_command = codec.encode_command, codec.decode_command
            self.encode_result, self.decode_result = codec.encode_result, codec.decode_result

    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        leader.machine.codec = OneByOne()
        done = await write_all(leader, [Put("a", b"1"), Put("b", b"2")])
        assert [each.data.changed for each in done] == [True, True]


def test_the_fast_envelope_encoding_gives_the_same_bytes() -> None:
    for machine in ("kv/1", "m" * 40 + "/12"):
        for size in (0, 1, 255, 256, 70_000):
            whole = encode_envelope(Envelope(1, machine, 0, 0, 0, b"x" * size))
            assert envelope_head(machine) + encode_body(b"x" * size) == whole
    assert NORMAL == 1


async def test_writes_beyond_the_bound_are_refused_before_they_are_encoded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox, "MAX_QUEUED_BYTES", 20 * 1024)
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        envelopes, encoded = leader._writes.envelopes, []
        encode = envelopes.encode
        monkeypatch.setattr(envelopes, "encode", lambda command: encoded.append(command) or encode(command))
        done = await asyncio.gather(*(outcome(leader.write(Put("k", bytes(1000)))) for _ in range(100)))
        refused = [each for each in done if isinstance(each, Overloaded)]
        assert len(encoded) == 100 - len(refused) < 25
        assert {each.outcome for each in refused} == {"not_applied"}
