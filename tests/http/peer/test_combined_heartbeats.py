"""Groups that two processes share send their heartbeats in one frame, with the same effect as alone."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from raftkit_core import Config, Node, open_raft
from raftkit_core.errors import Unreachable
from raftkit_core.network.calls import CallLane
from raftkit_core.network.reply import Reply
from raftkit_core.network.wire import Kind
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.messages import HeartbeatRequest, Success
from raftkit_http.peer import accept, heartbeats, network

pytestmark = pytest.mark.slow

GROUPS = "abcdef"


@asynccontextmanager
async def groups():
    """Six groups on two nodes, as pairs of leader and follower. Only n1 starts elections."""
    members = dict(zip(("n1", "n2"), map(Node, free_urls(2)), strict=True))
    configs = {name: Config(heartbeat_interval_ms=20, enable_elect=name == "n1") for name in members}
    async with AsyncExitStack() as stack:
        pairs = {}
        for group in GROUPS:
            pairs[group] = [
                await stack.enter_async_context(
                    open_raft(name, storage="memory:", network=node.peer, group=group, config=configs[name])
                )
                for name, node in members.items()
            ]
            await pairs[group][0].initialize(members)
            await pairs[group][0].kv_put("a", b"1")
        yield pairs
        for pair in pairs.values():  # spares each the transfer of its leadership
            pair[0].runtime_config().elect(False)
            await pair[1].shutdown()
            pair[0].fail(asyncio.CancelledError())


@pytest.fixture
def sent(monkeypatch):
    kinds, call = Counter(), CallLane.call

    def counted(self, kind, body, timeout):
        kinds[kind] += 1
        return call(self, kind, body, timeout)

    monkeypatch.setattr(CallLane, "call", counted)
    return kinds


async def confirm(pairs):
    """A linearizable read needs the response to a heartbeat that was sent after it began."""
    await asyncio.gather(*(leader.ensure_linearizable() for leader, _ in pairs.values()))


async def test_idle_groups_share_their_frames(sent):
    async with groups() as pairs:
        await confirm(pairs)
        sent.clear()
        for _ in range(500):
            await asyncio.sleep(0.02)
            if sent[Kind.HEARTBEATS] >= 20:
                break
        assert sent[Kind.HEARTBEAT] < 20 <= sent[Kind.HEARTBEATS], "alone, they would have taken 120 frames"
        for leader, follower in pairs.values():
            assert leader.metrics().value.millis_since_quorum_ack < 400
            assert follower.metrics().value.millis_since_leader_contact < 400


async def test_many_heartbeats_are_split_over_frames(sent, monkeypatch):
    monkeypatch.setattr(heartbeats, "COMBINED_BYTES_MAX", 200)
    async with groups() as pairs:
        sent.clear()
        await confirm(pairs)
        assert sent[Kind.HEARTBEATS] >= 2


async def test_a_peer_without_tickets_gets_each_heartbeat_alone(sent, monkeypatch):
    monkeypatch.setattr(accept, "TICKET_HEADER", "Unknown")
    async with groups() as pairs:
        await confirm(pairs)
    assert not sent[Kind.HEARTBEATS]


@pytest.mark.parametrize("fault", ["forgets", "fails", "hangs"])
async def test_a_heartbeat_without_a_response_is_sent_again_alone(fault, sent, monkeypatch):
    def receive(find, received, sender):
        reply = Reply()
        if fault == "forgets":
            return original({}.get, received, sender)
        if fault == "fails":
            reply.set_result([])
        return reply

    original = heartbeats.receive_heartbeats
    monkeypatch.setattr(accept, "receive_heartbeats", receive)
    async with groups() as pairs:
        sent.clear()
        await confirm(pairs)
        assert sent[Kind.HEARTBEATS]


async def test_a_stopped_group_is_not_kept_alive_by_the_others():
    async with groups() as pairs:
        leader, follower = pairs.pop("a")
        await follower.shutdown()
        await leader.wait(10).metrics(lambda m: m.current_leader is None, "the leader to step down")
        await confirm(pairs)


async def test_a_peer_that_is_down_is_probed_by_one_group_and_then_found_by_all(monkeypatch):
    dials, dial, is_down = [], network.dial_frames, False

    async def counted(session, url, *arguments, **options):
        if is_down:
            dials.append(url)
            raise Unreachable("connection refused")
        return await dial(session, url, *arguments, **options)

    monkeypatch.setattr(network, "dial_frames", counted)
    async with groups() as pairs:
        factory = pairs["a"][0]._adapters.network
        request = HeartbeatRequest(pairs["a"][0].metrics().value.vote, None, None, 500)
        node = pairs["a"][0].metrics().value.membership.membership.nodes["n2"]
        peers = [factory.connect("n2", node, leader._service) for leader, _ in pairs.values()]
        is_down = True
        with pytest.raises(Unreachable):
            await peers[0].heartbeat(request, 1)
        dials.clear()
        await asyncio.sleep(0.03)
        failures = await asyncio.gather(*[each.heartbeat(request, 1) for each in peers], return_exceptions=True)
        assert [type(each) for each in failures] == [Unreachable] * len(peers)
        assert len(dials) <= 2
        is_down = False
        await peers[0].hello(1)
        assert {type(each) for each in await asyncio.gather(*[each.heartbeat(request, 1) for each in peers])} == {
            Success
        }


async def test_a_slow_group_delays_no_other_and_a_ticket_serves_only_its_own_peer():
    class Served:
        def __init__(self, node_id, response):
            self.peer, self._response = PeerIdentity(node_id, "store"), response

        def heartbeat(self, request):
            reply = Reply()
            if self._response is not None:
                reply.set_result(self._response)
            return reply

    success = Success("store", None)
    served = {"slow": Served("n1", None), "quick": Served("n1", success), "foreign": Served("n3", success)}
    received = [(ticket, None) for ticket in (*served, "unknown")]
    responses = await heartbeats.receive_heartbeats(served.get, received, PeerIdentity("n1", "other"))
    assert responses == [None, success, None, None]
