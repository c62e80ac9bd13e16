"""The conformance kit for :class:`~raftkit_core.network.interface.RaftNetwork`: tests for each of its clauses.

::

    class TestMyNetwork(NetworkConformance):
        url = "mynet://127.0.0.1:0"  # of an installed plugin, as in --network; port 0 lets the system choose

The peers are :class:`~raftkit_core.testing.recording_service.RecordingService`, so no Raft runs here: only the
transport is tested. Deadlines are tenths of a second, so cases run on the real clock in about that time. Further
cases are in ``network_snapshots``, ``network_serving`` (listening, announcements and the client API) and
``network_connections`` (resets, stalls and strangers).
"""

import asyncio
import re
import socket
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any
from urllib.parse import quote, urlsplit

import msgspec
import pytest

from raftkit_core.errors import (
    AddressInUse,
    ConfigError,
    ForwardToLeader,
    IdentityError,
    NetworkError,
    PayloadTooLarge,
    PluginError,
    RemoteError,
    RPCError,
    RPCTimeout,
    StorageError,
    Unreachable,
)
from raftkit_core.network.calls import PENDING_CALLS_MAX
from raftkit_core.network.reply import Reply
from raftkit_core.testing.conformance.kit import JUMPED, not_shown, same_bytes, within
from raftkit_core.testing.conformance.network_case import (
    BEAT,
    LONG,
    MIB,
    SAMPLE_LEADER,
    SAMPLE_VOTE,
    SHORT,
    Pair,
    announced,
    append,
    fails_as_sent,
    future,
    retry,
    stalling,
    until,
    until_steady,
)
from raftkit_core.testing.conformance.network_connections import NetworkConnectionCases
from raftkit_core.testing.conformance.network_snapshots import NetworkSnapshotCases
from raftkit_core.testing.recording_service import BytesSource, RecordingService
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.ids import MAX_FRAME_BYTES
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import Node
from raftkit_core.types.messages import (
    AppendEntriesRequest,
    Conflict,
    ForwardRequest,
    ForwardResponse,
    HeartbeatRequest,
    HigherVote,
    InstallSnapshotResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    Success,
    TransferLeaderRequest,
    TransferLeaderResponse,
    VoteRequest,
    VoteResponse,
)
from raftkit_core.types.vote import LeaderId, Vote


class _Busy(RecordingService):
    """Never ends a forwarded request. As in a node, its ``Reply`` has no deadline of the transport."""

    def forward(self, request: ForwardRequest, peer: PeerIdentity) -> Reply[ForwardResponse]:
        self.calls.append(("forward", request, peer))
        return Reply()


class NetworkConformance(NetworkConnectionCases, NetworkSnapshotCases):
    """The kit for transports. A subclass sets ``url`` or overrides :meth:`factory`.

    :class:`~raftkit_core.testing.conformance.network_case.NetworkCase` describes all hooks.

    Some cases are not shown without a TCP port on loopback, without the address ``::1``, or if ``ulimit -n`` is below
    1,800. One case runs the event loop's clock fast; if it fails, it is repeated in real time, which takes 70 seconds.

    The kit misses limits above 41 groups and 600 strangers, timers of over a minute or outside of asyncio's clock, and
    slow memory leaks. It sees a blocked event loop only if the cause is ``time.sleep``, or connecting, ``sendall`` or
    resolving with Python's ``socket``.
    """

    # --- T1: handshake ------------------------------------------------------------------------------------------------

    async def test_t1_every_kind_of_call_is_answered_after_a_hello(self) -> None:
        async with self.pair() as p:
            assert await p.net.append_entries(append(0), LONG) == Success(p.service.store_id, LogId(SAMPLE_LEADER, 0))
            assert await p.net.heartbeat(BEAT, LONG) == Success(p.service.store_id, None)
            assert (await p.net.vote(VoteRequest(SAMPLE_VOTE, None), LONG)).granted
            assert (await p.net.pre_vote(VoteRequest(SAMPLE_VOTE, None), LONG)).granted
            assert (await p.net.transfer_leader(TransferLeaderRequest(SAMPLE_VOTE, None), LONG)).accepted
            assert (await p.net.read_index(ReadIndexRequest("lease", 5), LONG)).read_log_id is None
            assert (await p.net.forward(ForwardRequest("write", b"body", 5), LONG)).body == b"body"
            assert p.service.calls[0][0] == "hello"

    async def test_t1_the_handlers_are_told_who_calls(self) -> None:
        async with self.pair() as p:
            await p.net.append_entries(append(0), LONG)
            await p.net.heartbeat(BEAT, LONG)
            peers = [peer for kind, _, peer in p.service.calls if kind != "hello"]
            assert {(peer.node_id, peer.store_id) for peer in peers if peer} == {("n1", p.caller.store_id)}
            assert None not in peers

    async def test_t1_hello_says_who_is_there(self) -> None:
        async with self.pair() as p:
            response = await p.net.hello(LONG)
            assert (response.node_id, response.store_id, response.cluster) == ("n2", p.service.store_id, "default")
            assert p.arrived("hello")[0].store_id == p.caller.store_id

    async def test_t1_a_refused_hello_is_unreachable_for_calls_and_typed_for_hello(self) -> None:
        async with self.pair() as p:
            p.service.cluster = "another"
            with pytest.raises(IdentityError):
                await p.net.hello(LONG)
            with pytest.raises(Unreachable):
                await p.net.append_entries(append(0), LONG)
            with pytest.raises(Unreachable):
                await p.net.vote(VoteRequest(SAMPLE_VOTE, None), LONG)
            assert p.arrived("append_entries") == p.arrived("vote") == []

    async def test_t1_who_answers_as_somebody_else_is_told_nothing(self) -> None:
        """Another node now has the address. The caller rejects its handshake and sends it nothing else."""
        async with self.pair() as p:
            p.service.reactions["hello"] = lambda request: _hello_of("n9")
            with pytest.raises(Unreachable):
                await p.net.append_entries(append(0), LONG)
            with pytest.raises(Unreachable):
                await p.net.vote(VoteRequest(SAMPLE_VOTE, None), LONG)
            assert p.arrived("append_entries") == p.arrived("vote") == []

    async def test_t1_a_group_that_is_not_served_is_refused(self) -> None:
        async with self.pair() as p:
            stranger = p.source.connect("n2", p.address, RecordingService("n1", group="other"))
            with pytest.raises(RPCError):
                await stranger.append_entries(append(0), LONG)
            assert p.service.calls == []

    async def test_t1_a_restarted_peer_is_greeted_again(self) -> None:
        async with self.pair() as p:
            await p.net.append_entries(append(0), LONG)
            before = p.service.count("hello")
            await p.restart_target()
            await retry(lambda: p.net.append_entries(append(1), 1.0))
            assert p.service.count("hello") > before

    async def test_t1_an_idle_connection_is_not_made_again_without_a_new_handshake(self) -> None:
        """Some libraries reconnect by themselves. Meanwhile, another node has taken the address."""
        async with self.pair() as p:
            await p.net.heartbeat(BEAT, LONG)
            await p.net.append_entries(append(0), LONG)
            p.service.reactions["hello"] = lambda request: _hello_of("n9")
            await p.restart_target()
            p.service.calls.clear()
            for _ in range(3):
                await asyncio.sleep(SHORT / 3)
                calls = p.net.heartbeat(BEAT, 2.0), p.net.append_entries(append(1), 2.0)
                await asyncio.gather(*calls, return_exceptions=True)
            assert p.arrived("heartbeat") == p.arrived("append_entries") == []
            p.service.reactions.clear()
            p.caller.store_id = "5a" * 16
            await retry(lambda: p.net.heartbeat(BEAT, LONG))
            assert p.arrived("hello")[-1].store_id == p.caller.store_id, "an old hello is sent again"

    # --- T2: order ----------------------------------------------------------------------------------------------------

    async def test_t2_appends_arrive_in_the_order_of_the_calls(self) -> None:
        async with self.pair() as p:
            if not p.net.pipelined:
                pytest.skip("the transport says pipelined = False")
            await asyncio.gather(*[p.net.append_entries(append(index), LONG) for index in range(300)])
            assert [message.entries[0].index for message in p.arrived("append_entries")] == list(range(300))

    async def test_t2_small_messages_do_not_overtake_large_ones(self) -> None:
        async with self.pair() as p:
            if not p.net.pipelined:
                pytest.skip("the transport says pipelined = False")
            await retry(lambda: p.net.append_entries(append(0), LONG))
            p.service.calls.clear()
            calls: list[Any] = []
            for size in (5 * MIB, 300_000, 70_000, 5000):
                calls.append(p.net.append_entries(append(1, bytes(size)), LONG))
                calls.append(p.net.forward(ForwardRequest("write", b"", 5), LONG))
                calls.append(p.net.append_entries(append(2), LONG))
            await asyncio.gather(*calls)
            found = [
                message.entries[0].index if kind == "append_entries" else 0
                for kind, message, _ in p.service.calls
                if kind != "hello"
            ]
            assert found == [1, 0, 2] * 4

    @pytest.mark.process  # no process, but too slow for every run
    async def test_t2_requests_and_responses_of_every_size_up_to_the_limit_arrive_whole(self) -> None:
        sizes = [*range(300), *range(2**16 - 100, 2**16 + 2), MIB, MAX_FRAME_BYTES - 4096]
        async with self.pair() as p:
            for size in sizes:
                body = (bytes(range(251)) * (size // 251 + 1))[:size]
                assert same_bytes((await p.net.forward(ForwardRequest("write", body, 5), 3 * LONG)).body, body), size
            await asyncio.gather(*[p.net.forward(ForwardRequest("write", bytes(MIB), 5), LONG) for _ in range(48)])

    async def test_t2_control_messages_arrive_in_the_order_of_the_calls(self) -> None:
        async with self.pair() as p:
            if not p.net.pipelined:
                pytest.skip("the transport says pipelined = False")
            votes = [Vote(LeaderId(term, "n1"), False) for term in range(1, 101)]
            await asyncio.gather(*[p.net.vote(VoteRequest(vote, None), LONG) for vote in votes])
            assert [message.vote for message in p.arrived("vote")] == votes

    async def test_t2_each_request_reaches_its_own_handler_and_its_answer_returns_in_every_field(self) -> None:
        name = "N" * 63
        vote, last = Vote(LeaderId(JUMPED, name), True), LogId(LeaderId(JUMPED, name), JUMPED)
        exchanges = {
            "heartbeat": (HeartbeatRequest(vote, last, last, 500, "5a" * 16), HigherVote("a", vote)),
            "vote": (VoteRequest(vote, last, vote), VoteResponse("b", vote, False, last)),
            "pre_vote": (VoteRequest(vote, last), VoteResponse("c", vote, True, last)),
            "transfer_leader": (TransferLeaderRequest(vote, last, {JUMPED: 7}), TransferLeaderResponse("d", False)),
            "read_index": (ReadIndexRequest("lease", 5), ReadIndexResponse(last)),
            "forward": (ForwardRequest("write", bytes(range(256)), 5), ForwardResponse(b"\n\0" * MIB)),
            "append_entries": (AppendEntriesRequest(vote, last, [], last, 500), Conflict("e", JUMPED, last)),
        }
        async with self.pair() as p:
            for kind, (request, response) in exchanges.items():
                p.service.reactions[kind] = lambda _, response=response: response  # type: ignore[misc]
                is_equal = await getattr(p.net, kind)(request, LONG) == response
                assert is_equal, kind
                [arrived] = p.arrived(kind)
                if kind == "append_entries":
                    arrived = msgspec.structs.replace(arrived, entries=list(arrived.entries))
                assert arrived == request

    async def test_t2_answers_come_when_they_are_ready_not_in_order(self) -> None:
        async with self.pair() as p:
            if not p.net.pipelined:
                pytest.skip("the transport says pipelined = False")
            gates = [future() for _ in range(3)]
            p.service.reactions["append_entries"] = lambda request: gates[request.entries[0].index]
            waiting = [asyncio.ensure_future(p.net.append_entries(append(index), LONG)) for index in range(3)]
            await until(lambda: p.service.count("append_entries") == 3)
            gates[2].set_result(Success("third", None))
            assert await waiting[2] == Success("third", None)
            assert not waiting[0].done()
            for gate in gates[:2]:
                gate.set_result(Success("s", None))
            await asyncio.gather(*waiting)

    # --- T3: heartbeats do not wait -----------------------------------------------------------------------------------

    async def test_t3_a_heartbeat_does_not_wait_for_an_append_without_an_answer(self) -> None:
        async with self.pair() as p:
            gate = future()
            p.service.reactions["append_entries"] = lambda request: gate
            waiting = asyncio.ensure_future(p.net.append_entries(append(0, b"x" * MIB), LONG))
            await until(lambda: p.service.count("append_entries"))
            for _ in range(3):
                await p.net.heartbeat(BEAT, LONG)
                assert (await p.net.vote(VoteRequest(SAMPLE_VOTE, None), LONG)).granted
            assert not waiting.done()
            gate.set_result(Success("s", None))
            await waiting

    @pytest.mark.process  # no process, but too slow for every run
    async def test_t3_a_heartbeat_gets_through_when_appends_have_filled_their_channel(self) -> None:
        async with self.pair() as p:
            if not p.net.pipelined:
                pytest.skip("the transport says pipelined = False")
            gate = future()
            p.service.reactions["append_entries"] = lambda request: gate
            await p.net.hello(LONG)
            request = append(0)
            calls = [p.net.append_entries(request, LONG) for _ in range(PENDING_CALLS_MAX + 1)]
            waiting = asyncio.gather(*calls, return_exceptions=True)
            await until(lambda: p.arrived("append_entries"))
            try:
                await p.net.heartbeat(BEAT, LONG)
            finally:
                await p.net.close()
                await waiting

    @pytest.mark.process  # no process, but too slow for every run
    async def test_t3_a_heartbeat_gets_through_when_the_peer_has_no_room_for_requests(self) -> None:
        """Calls time out while their handlers go on. After the next ones, the peer stops reading that channel."""
        async with self.pair() as p:
            if not p.net.pipelined:
                pytest.skip("the transport says pipelined = False")
            await p.target.serve("other", busy := _Busy("n2", group="other"))
            net = p.source.connect("n2", p.address, RecordingService("n1", group="other"))
            await retry(lambda: net.heartbeat(BEAT, LONG))
            await retry(lambda: net.append_entries(append(0), LONG))

            def fill(timeout: float) -> asyncio.Future[Any]:
                calls = [net.forward(_message("forward"), timeout) for _ in range(PENDING_CALLS_MAX * 3 // 4)]
                return asyncio.gather(*calls, return_exceptions=True)

            await fill(2.0)
            await until_steady(lambda: len(busy.calls))
            pending = fill(3 * LONG)
            try:
                await until_steady(lambda: len(busy.calls))
                for _ in range(3):
                    await net.heartbeat(BEAT, LONG / 2)
                    await net.vote(VoteRequest(SAMPLE_VOTE, None), LONG / 2)
            finally:
                await net.close()
                await pending

    async def test_t3_a_heartbeat_does_not_wait_for_the_installation_of_a_snapshot(self) -> None:
        request = announced(b"s")
        gate = future()
        async with self.pair() as p:
            p.service.reactions["install_snapshot"] = lambda request: gate
            sending = asyncio.ensure_future(p.net.install_snapshot(request, BytesSource(request.meta, b"s"), LONG))
            await until(lambda: p.service.snapshot_bytes.get("aa-01"))
            await p.net.heartbeat(BEAT, LONG / 2)
            await p.net.vote(VoteRequest(SAMPLE_VOTE, None), LONG / 2)
            gate.set_result(InstallSnapshotResponse(p.service.store_id, SAMPLE_VOTE))
            await sending

    async def test_t3_a_heartbeat_does_not_wait_for_a_snapshot(self) -> None:
        async with self.pair() as p:
            content = b"s" * 300_000
            source = BytesSource(announced(content).meta, content)
            gate = asyncio.Event()

            async def wait_in_the_middle(offset: int) -> None:
                if offset:
                    await gate.wait()

            source.before_chunk = wait_in_the_middle
            sending = asyncio.ensure_future(p.net.install_snapshot(announced(content), source, LONG))
            await until(lambda: p.service.count("install_snapshot"))
            for _ in range(3):
                await p.net.heartbeat(BEAT, LONG)
                await p.net.append_entries(append(0), LONG)
            assert not sending.done()
            gate.set()
            await sending

    # --- T4: deadlines ------------------------------------------------------------------------------------------------

    @pytest.mark.parametrize("kind", ["append_entries", "heartbeat", "vote", "forward", "read_index"])
    async def test_t4_a_call_without_an_answer_ends_in_time(self, kind: str) -> None:
        async with self.pair() as p:
            p.service.reactions[kind] = lambda request: future()
            message = _message(kind)
            loop = asyncio.get_running_loop()
            await p.net.hello(LONG)
            began = loop.time()
            with pytest.raises(RPCError):
                await getattr(p.net, kind)(message, SHORT)
            assert SHORT * 0.5 <= loop.time() - began < SHORT + 2

    async def test_t4_a_late_answer_is_dropped_and_belongs_to_nobody_else(self) -> None:
        async with self.pair() as p:
            gate = future()
            responses = iter([gate, Success("second", None)])
            p.service.reactions["append_entries"] = lambda request: next(responses)
            with pytest.raises(RPCTimeout):
                await p.net.append_entries(append(0), SHORT)
            gate.set_result(Success("late", None))
            assert await retry(lambda: p.net.append_entries(append(1), 5.0)) == Success("second", None)

    async def test_t4_a_slow_answer_within_the_timeout_arrives(self) -> None:
        async with self.pair() as p:
            gate = future()
            p.service.reactions["forward"] = lambda request: gate
            waiting = asyncio.ensure_future(p.net.forward(_message("forward"), LONG))
            cancelled = asyncio.ensure_future(p.net.forward(_message("forward"), LONG))
            await until(lambda: p.arrived("forward"))
            cancelled.cancel()
            await asyncio.sleep(SHORT)
            gate.set_result(ForwardResponse(b"late"))
            assert await waiting == ForwardResponse(b"late")

    async def test_t4_a_peer_that_does_not_answer_the_hello_is_given_up_in_time(self) -> None:
        async with self.pair() as p:
            p.service.reactions["hello"] = lambda request: future()
            calls = p.net.hello(SHORT), p.net.heartbeat(BEAT, SHORT), p.net.install_snapshot(*stalling(), SHORT)
            async with within(SHORT + 4, "each call ends at its timeout"):
                failures = await asyncio.gather(*calls, return_exceptions=True)
            assert all(isinstance(failure, RPCError) for failure in failures), failures

    async def test_t4_nobody_at_the_address_is_unreachable_in_time(self) -> None:
        async with self.pair() as p:
            await p.target.close()
            for call in (p.net.append_entries(append(0), 2.0), p.net.vote(VoteRequest(SAMPLE_VOTE, None), 2.0)):
                async with within(LONG, "each call ends at its timeout"):
                    with pytest.raises(Unreachable):
                        await call
            with pytest.raises(RPCError):
                await p.net.hello(2.0)

    async def test_t4_a_peer_that_comes_back_is_reached_again(self) -> None:
        async with self.pair() as p:
            await p.net.append_entries(append(0), LONG)
            await p.target.close()
            with pytest.raises(RPCError):
                await p.net.append_entries(append(1), 2.0)
            await p.restart_target()
            assert await retry(lambda: p.net.append_entries(append(2), 1.0))

    # --- T5: broken connections ---------------------------------------------------------------------------------------

    async def test_t5_what_is_pending_fails_when_the_peer_dies_and_nothing_is_sent_twice(self) -> None:
        async with self.pair() as p:
            p.service.reactions["append_entries"] = lambda request: future()
            waiting = [asyncio.ensure_future(p.net.append_entries(append(index), LONG)) for index in range(4)]
            await until(lambda: p.service.count("append_entries") == 4)
            await p.restart_target()
            failures = await asyncio.gather(*waiting, return_exceptions=True)
            assert all(isinstance(failure, NetworkError) for failure in failures), failures
            p.service.reactions.clear()
            await retry(lambda: p.net.append_entries(append(9), 1.0))
            assert sorted(message.entries[0].index for message in p.arrived("append_entries"))[:5] == [0, 1, 2, 3, 9]

    async def test_t5_closing_fails_what_is_pending_and_refuses_what_comes_later(self) -> None:
        async with self.pair() as p:
            p.service.reactions["append_entries"] = lambda request: future()
            waiting = asyncio.ensure_future(p.net.append_entries(append(0), LONG))
            await until(lambda: p.service.count("append_entries"))
            await p.net.close()
            await p.net.close()
            await fails_as_sent(waiting)
            with pytest.raises(RPCError):
                await p.net.append_entries(append(1), LONG)

    async def test_t5_a_factory_closes_all_it_made_and_closes_twice(self) -> None:
        async with self.pair() as p:
            p.service.reactions["append_entries"] = lambda request: future()
            waiting = asyncio.ensure_future(p.net.append_entries(append(0), LONG))
            await until(lambda: p.service.count("append_entries"))
            p.source.connect("n2", p.address, RecordingService("n1", group="other"))
            await p.source.close()
            await p.source.close()
            await fails_as_sent(waiting)

    async def test_t5_a_group_that_is_not_served_any_more_is_gone(self) -> None:
        async with self.pair() as p:
            await p.net.append_entries(append(0), LONG)
            await p.target.stop_serving("default")
            await p.target.stop_serving("default")
            with pytest.raises(RPCError):
                await p.net.append_entries(append(1), 2.0)

    # --- Errors and sizes ---------------------------------------------------------------------------------------------

    async def test_t4_an_error_of_the_peer_is_its_answer(self) -> None:
        async with self.pair() as p:

            def fail(request: Any) -> Any:
                raise StorageError(text)

            for kind, text in (("append_entries", "the disk of the peer"), ("vote", "€" * 4000)):
                p.service.reactions[kind] = fail
                with pytest.raises(RemoteError, match=text if kind != "vote" else None):
                    await getattr(p.net, kind)(_message(kind), LONG)

    async def test_t4_a_client_gets_the_peers_own_typed_error(self) -> None:
        async with self.pair() as p:

            def not_here(request: Any) -> Any:
                raise ForwardToLeader("n3 leads", leader="n3")

            p.service.reactions["forward"] = p.service.reactions["read_index"] = not_here
            with pytest.raises(ForwardToLeader) as refused:
                await p.net.forward(ForwardRequest("write", b"", 5), LONG)
            assert refused.value.leader == "n3"
            with pytest.raises(ForwardToLeader):
                await p.net.read_index(ReadIndexRequest("lease", 5), LONG)

    async def test_t2_a_message_of_many_megabytes_arrives_whole(self) -> None:
        async with self.pair() as p:
            payload = bytes(range(256)) * (8 * MIB // 256)
            await p.net.append_entries(append(0, payload), LONG)
            assert p.arrived("append_entries")[0].entries[0].payload == payload

    async def test_t2_a_message_beyond_the_limit_is_refused_and_the_next_one_is_not(self) -> None:
        async with self.pair() as p:
            with pytest.raises(PayloadTooLarge):
                await p.net.forward(ForwardRequest("write", b"x" * MAX_FRAME_BYTES, 5), LONG)
            with suppress(PayloadTooLarge):  # the control channel may have a lower limit
                await p.net.transfer_leader(
                    TransferLeaderRequest(SAMPLE_VOTE, None, dict.fromkeys(range(9000), 7)), LONG
                )
            assert await p.net.append_entries(append(0), LONG) == Success(p.service.store_id, LogId(SAMPLE_LEADER, 0))

    # --- Addresses ----------------------------------------------------------------------------------------------------

    async def test_t1_what_is_advertised_can_be_connected_to(self) -> None:
        async with self.pair() as p:
            p.target.validate_address(p.address.peer)
            assert p.address.store_id is None
            assert (await p.net.hello(LONG)).node_id == "n2"

    @pytest.mark.process  # no process, but not worth every run
    async def test_t1_each_client_reaches_the_node_and_the_address_that_it_was_made_for(self) -> None:
        """The node moves and moves back, while something still answers in its name at the other address."""
        request = announced(b"s")
        moved = RecordingService("n2", store_id="5a" * 16)
        async with self.pair() as p, AsyncExitStack() as stack:
            stack.push_async_callback((other := self.factory("n2")).close)
            with suppress(AddressInUse):
                await other.serve("default", moved)
            if other.advertised().peer == p.address.peer:
                pytest.skip("the address of a node follows from its id")
            for node, service in [(p.address, p.service), (other.advertised(), moved)] * 2:
                net = p.source.connect("n2", node, p.caller)
                responses = [
                    await retry(partial(net.heartbeat, BEAT, LONG)),
                    await retry(partial(net.append_entries, append(0), LONG)),
                    await net.install_snapshot(request, BytesSource(request.meta, b"s"), LONG),
                ]
                assert {each.store_id for each in responses} == {service.store_id}, "an earlier address is used"
            with pytest.raises(RPCError):
                await p.source.connect("n3", other.advertised(), p.caller).heartbeat(BEAT, 2.0)

    async def test_t1_an_ipv6_address_is_advertised_so_that_it_can_be_connected_to(self) -> None:
        async with self.pair() as p, AsyncExitStack() as stack:
            if not urlsplit(p.address.peer).hostname:
                pytest.skip("the addresses of this transport have no host")
            # Only with port 0 is the host known to be the transport's own, and not that of a broker.
            url, count = re.subn(r"//(127\.0\.0\.1|localhost|\[::1\]):0\b", "//[::1]:0", self.url or "")
            if not count:
                not_shown("that IPv6 works", 'url = "mynet://127.0.0.1:0"  # if the transport listens on a port')
            try:
                socket.create_server(("::1", 0), family=socket.AF_INET6).close()
            except OSError:
                not_shown("that IPv6 works, because this computer does not have the address ::1")
            stack.push_async_callback((other := self.factory("n3", url)).close)
            await other.serve("default", RecordingService("n3"))
            p.source.validate_address(other.advertised().peer)
            await p.source.connect("n3", other.advertised(), p.caller).hello(LONG)

    async def test_t1_the_option_advertise_sets_the_address_if_there_is_such_an_option(self) -> None:
        async with self.pair() as p:
            options = f"{self.url}{'&' if '?' in str(self.url) else '?'}"
            with pytest.raises((ConfigError, PluginError)):  # noqa: PT012
                await self.factory("n3", f"{options}no_such_option=1").close()
                pytest.skip("this transport does not check the options of its URL")
            try:
                other = self.factory("n3", f"{options}advertise={quote(p.address.peer)}")
            except ConfigError, PluginError:
                pytest.skip("this transport has no option advertise")
            try:
                await other.serve("default", RecordingService("n3"))
                assert other.advertised().peer == p.address.peer
            finally:
                await other.close()

    @pytest.mark.parametrize("peer", ["", "no address", "other-scheme:nowhere", "other-scheme://127.0.0.1:7401"])
    async def test_t1_what_is_no_address_is_refused_before_it_is_used(self, peer: str) -> None:
        async with self.pair() as p:
            with pytest.raises(ConfigError):
                p.source.validate_address(peer)
            with pytest.raises(ConfigError):
                p.source.connect("n3", Node(peer), p.caller)

    @pytest.mark.parametrize("port", [0, 70_000])
    async def test_t1_an_address_with_an_impossible_port_is_refused(self, port: int) -> None:
        async with self.pair() as p:
            peer, count = re.subn(r"(://[^/]+:)\d+", rf"\g<1>{port}", p.address.peer)
            if not count:
                pytest.skip("the addresses of this transport have no port")
            with pytest.raises(ConfigError):
                p.source.validate_address(peer)

    async def test_t1_two_groups_share_one_transport(self) -> None:
        async with self.pair() as p:
            other = RecordingService("n2", group="other")
            await p.target.serve("other", other)
            net = p.source.connect("n2", p.address, RecordingService("n1", group="other"))
            await net.append_entries(append(5), LONG)
            await p.net.append_entries(append(0), LONG)
            assert (other.count("append_entries"), p.service.count("append_entries")) == (1, 1)


def _hello_of(node_id: str) -> Any:
    from raftkit_core.types.messages import HelloResponse

    return HelloResponse("default", None, "default", node_id, "f" * 32, False)


def _message(kind: str) -> Any:
    return {
        "append_entries": append(0),
        "heartbeat": BEAT,
        "vote": VoteRequest(SAMPLE_VOTE, None),
        "forward": ForwardRequest("write", b"", 5),
        "read_index": ReadIndexRequest("lease", 5),
    }[kind]


__all__ = ["Pair"]
