"""Network cases for what happens to TCP connections: resets, stalls, pieces and strangers.

They reach only the loopback port of the case's own transport, directly or through a relay. They start no process,
but have the marker ``process`` because they are too slow for every run.
"""

import asyncio
import os
import socket
import tracemalloc
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from itertools import product
from typing import Any
from urllib.parse import urlsplit

import msgspec
import pytest

from raftkit_core.errors import ConfigError, RPCError, RPCTimeout, StorageError
from raftkit_core.testing.conformance.kit import check_released, not_shown, resources, same_bytes, within
from raftkit_core.testing.conformance.network_case import (
    BEAT,
    LONG,
    MIB,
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
from raftkit_core.testing.conformance.network_serving import NetworkServingCases
from raftkit_core.testing.conformance.relay import Relay, reset
from raftkit_core.testing.recording_service import BytesSource, RecordingService
from raftkit_core.types.ids import MAX_FRAME_BYTES
from raftkit_core.types.membership import Node
from raftkit_core.types.messages import ForwardRequest, ForwardResponse, VoteRequest

ENDINGS = ["reset", "close", "garbage"]
LARGE_KINDS = ["append", "snapshot", "response"]
STUCK_SOCKETS = "stuck_sockets"
"""The name in ``waived_hooks`` for a library that keeps a closed socket until its peer reads or resets it."""
STRANGERS = 600
"""More connections without a handshake than a transport is likely to keep."""
FORWARD = ForwardRequest("write", b"body", 5)
HANDLER_OF_CALL = {
    "forward": "forward",
    "heartbeat": "heartbeat",
    "transfer": "install_snapshot",
    "installation": "install_snapshot",
    "announcement": "announce",
}
"""What may be under way on a connection, and the handler that it reaches."""


def _may_open_files() -> bool:
    return hasattr(os, "sysconf") and not 0 < os.sysconf("SC_OPEN_MAX") < 3 * STRANGERS


async def _connect(p: Pair) -> None:
    await retry(lambda: p.net.heartbeat(BEAT, LONG))
    await retry(lambda: p.net.append_entries(append(0), LONG))


class NetworkConnectionCases(NetworkServingCases):
    """Cases for transports whose address is a TCP port on loopback."""

    @asynccontextmanager
    async def _relayed(self) -> AsyncIterator[tuple[Pair, Relay]]:
        """Make a pair whose two channels are connected through a relay."""
        has_tcp_port = await self._has_tcp_port()
        async with self.pair() as p:
            address = urlsplit(p.address.peer)
            relay = None
            try:
                if has_tcp_port and address.hostname and address.port:
                    relay = Relay(address.hostname.replace("localhost", "127.0.0.1"), address.port)
                    peer = p.address.peer.replace(f":{address.port}", f":{await relay.listen()}", 1)
                    p.address = msgspec.structs.replace(p.address, peer=peer)
                    await p.net.close()
                    p.net = p.source.connect("n2", p.address, p.caller)
                    with suppress(AssertionError):
                        await _connect(p)
                    if p.arrived("append_entries") and urlsplit(self.url or "").port == 0:
                        assert relay.wires, "T1: connect does not use the address that it is given"
                if relay is None or not p.arrived("append_entries") or not any(w.opening for w in relay.wires):
                    not_shown(
                        "what broken and stalled connections and strangers do",
                        'url = "mynet://127.0.0.1:0"  # if the transport can use one TCP port on loopback',
                    )
                p.service.calls.clear()
                yield p, relay
            finally:
                if relay is not None:
                    await relay.close()

    async def _first_lines(self, p: Pair, relay: Relay) -> dict[str, bytes]:
        """Return how each kind of connection begins: its first line, or else its first bytes."""
        request = announced(b"s")
        wires = {"call": relay.wires[-1]}
        await p.net.install_snapshot(request, BytesSource(request.meta, b"s"), LONG)
        wires["snapshot"] = relay.wires[-1]
        with suppress(pytest.skip.Exception):
            await self._announce(p)
        wires["announcement"] = relay.wires[-1]
        return {kind: bytes(wire.sent[: wire.sent.find(b"\n", 0, 300) + 1 or 8]) for kind, wire in wires.items()}

    # --- Pieces and stalls --------------------------------------------------------------------------------------------

    @pytest.mark.process
    async def test_t2_messages_that_arrive_in_pieces_arrive_whole(self) -> None:
        content = bytes(range(251)) * 400
        request = announced(content)
        async with self._relayed() as (p, relay):
            relay.splits = True
            p.net = p.source.connect("n2", p.address, p.caller)
            await _connect(p)
            assert same_bytes((await p.net.forward(ForwardRequest("write", content, 5), LONG)).body, content)
            await p.net.install_snapshot(request, BytesSource(request.meta, content), LONG)
            assert same_bytes(bytes(p.service.snapshot_bytes["aa-01"]), content)

    async def _get_stuck(self, p: Pair, relay: Relay, kind: str) -> asyncio.Future[Any]:
        """Begin a call of one of the ``LARGE_KINDS``, and return when the relay has stopped its megabytes."""
        content = os.urandom(24 * MIB)
        request = announced(content)
        relay.stalls_after = MIB // 4
        p.service.reactions["forward"] = lambda request: ForwardResponse(content)
        if kind == "snapshot":
            call: Awaitable[object] = p.net.install_snapshot(request, BytesSource(request.meta, content), 3 * LONG)
        elif kind == "append":
            call = p.net.append_entries(append(1, content), 3 * LONG)
        else:
            call = p.net.forward(FORWARD, 3 * LONG)
        stuck = asyncio.gather(call, return_exceptions=True)
        await until(lambda: relay.stalled, "the large message is sent")
        return stuck

    @pytest.mark.process
    @pytest.mark.parametrize("kind", LARGE_KINDS)
    async def test_t3_heartbeats_and_votes_pass_megabytes_that_are_stuck_on_their_way(self, kind: str) -> None:
        async with self._relayed() as (p, relay):
            stuck = await self._get_stuck(p, relay, kind)
            try:
                for _ in range(3):
                    await p.net.heartbeat(BEAT, LONG / 2)
                    await p.net.vote(VoteRequest(SAMPLE_VOTE, None), LONG / 2)
                    await p.net.pre_vote(VoteRequest(SAMPLE_VOTE, None), LONG / 2)
            except RPCError as error:
                raise AssertionError(f"{error}. Does it share a socket with the stuck {kind}?") from error
            relay.end("reset")
            await stuck

    @pytest.mark.process
    @pytest.mark.parametrize("kind", LARGE_KINDS)
    async def test_t7_closing_does_not_wait_for_megabytes_that_are_stuck(self, kind: str) -> None:
        async with self._relayed() as (p, relay):
            stuck = await self._get_stuck(p, relay, kind)
            async with within(LONG, "close returns and fails the stuck call"):
                await p.source.close()
                await p.target.close()
                assert isinstance((await stuck)[0], RPCError)

    @pytest.mark.process
    async def test_t7_closing_releases_sockets_whose_bytes_are_stuck(self) -> None:
        if STUCK_SOCKETS in self.waived_hooks:
            not_shown("that close releases a socket whose peer does not read, which is waived")
        async with self.pair() as p:  # a library may set up something for the whole process
            await _connect(p)
        before = resources(self.folder)
        for kind in LARGE_KINDS:
            async with self._relayed() as (p, relay):
                stuck = await self._get_stuck(p, relay, kind)
                async with within(LONG, "close returns and fails the stuck call"):
                    await p.source.close()
                    await p.target.close()
                    await stuck
                own = tuple(f"(descriptor {number})" for number in relay.descriptors())
                try:
                    await check_released(
                        self.folder, before | {it for it in resources(self.folder) if it.endswith(own)}
                    )
                except AssertionError as leak:
                    raise AssertionError(
                        f"a stuck {kind} keeps its socket: {leak}. Abort the connection in close; if the library"
                        f' cannot, set waived_hooks = ("{STUCK_SOCKETS}",)'
                    ) from None

    @pytest.mark.process
    async def test_t4_calls_on_half_open_connections_end_in_time(self) -> None:
        async with self._relayed() as (p, relay):
            relay.stalls_after = 0
            async with within(LONG, "each call ends at its timeout"):
                failures = await asyncio.gather(
                    p.net.heartbeat(BEAT, SHORT),
                    p.net.append_entries(append(1, bytes(8 * MIB)), SHORT),
                    p.net.install_snapshot(*stalling(), SHORT),
                    return_exceptions=True,
                )
            assert all(isinstance(failure, RPCError) for failure in failures), failures
            relay.end("reset")
            await _connect(p)

    @pytest.mark.process
    @pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
    async def test_t4_calls_to_a_host_that_does_not_answer_end_in_time(self, host: str) -> None:
        """A listener whose queue is full ignores further connections, as a host that is switched off does."""
        async with self._relayed() as (p, _):
            with ExitStack() as stack:
                listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
                for _number in range(3):
                    (waiting := stack.enter_context(socket.socket())).setblocking(False)
                    waiting.connect_ex(listener.getsockname())
                peer = urlsplit(p.address.peer)._replace(netloc=f"{host}:{listener.getsockname()[1]}").geturl()
                try:
                    p.address = Node(peer)
                    net = p.source.connect("n2", p.address, p.caller)
                except ConfigError:
                    pytest.skip(f"{host} is not an address of this transport")
                calls = net.hello(SHORT), net.append_entries(append(0), SHORT), net.install_snapshot(*stalling(), SHORT)
                async with within(SHORT + 4, "each call ends at its timeout"):
                    failures = await asyncio.gather(*calls, return_exceptions=True)
                assert all(isinstance(failure, RPCError) for failure in failures), failures
                with pytest.raises(RPCError):
                    await self._announce(p, SHORT)

    # --- Breaks -------------------------------------------------------------------------------------------------------

    def _begin(self, p: Pair, kind: str, gate: asyncio.Event | None = None) -> asyncio.Future[Any]:
        """Begin a request of one of the ``HANDLER_OF_CALL``. With a ``gate``, it reaches its handler and waits
        there."""

        async def wait(request: object) -> None:
            assert gate is not None
            await gate.wait()
            raise StorageError("too late")

        content = bytes(64 * 1024 * (100 if gate and kind == "transfer" else 1))
        request = announced(content, os.urandom(4).hex() + "-01")
        source = BytesSource(request.meta, content, 4096)
        p.service.calls.clear()
        p.service.reactions = {HANDLER_OF_CALL[kind]: wait} if gate else {}
        if gate and kind == "transfer":
            source.before_chunk = lambda offset: asyncio.sleep(0.02 if offset else 0)
        if kind == "announcement":
            return asyncio.ensure_future(self._announce(p))
        if kind in ("transfer", "installation"):
            return asyncio.ensure_future(p.net.install_snapshot(request, source, LONG))
        if kind == "heartbeat":
            return asyncio.ensure_future(p.net.heartbeat(BEAT, LONG))
        return asyncio.ensure_future(p.net.forward(FORWARD, LONG))

    @pytest.mark.process
    @pytest.mark.parametrize("kind", HANDLER_OF_CALL)
    async def test_t5_every_ending_fails_a_request_once_and_leaves_nothing_behind(self, kind: str) -> None:
        """Each ending comes more often than a transport is likely to allow such requests at once."""
        async with self._relayed() as (p, relay):  # a library may set up something for the whole process
            await (self._announce(p) if kind == "announcement" else self._begin(p, kind))
        before = resources(self.folder)
        async with self._relayed() as (p, relay):
            for ending in [*["cancel", "reset", "close", "stop_serving", "client"] * 9, "factory"]:
                call = self._begin(p, kind, gate := asyncio.Event())
                await until(lambda: p.arrived(HANDLER_OF_CALL[kind]))
                await asyncio.sleep(0.005)
                async with within(LONG / 2, f"the ending {ending!r} completes and ends the request"):
                    if ending == "stop_serving":
                        await p.target.stop_serving("default")
                        await p.target.serve("default", p.service)
                    elif ending in ("client", "factory"):
                        await (p.net if ending == "client" else p.source).close()
                    elif ending != "cancel":
                        relay.end(ending)
                    if ending == "cancel" or (kind == "announcement" and ending not in ("reset", "close")):
                        call.cancel()
                        await asyncio.gather(call, return_exceptions=True)
                    elif kind == "announcement":
                        with pytest.raises(RPCError):
                            await call
                    else:
                        await fails_as_sent(call)
                assert len(p.arrived(HANDLER_OF_CALL[kind])) == 1, f"a request is sent again after {ending}"
                gate.set()
                if ending == "client":
                    p.net = p.source.connect("n2", p.address, p.caller)
                if ending != "factory":
                    p.service.reactions.clear()
                    await _connect(p)
                    await retry(lambda: self._begin(p, kind))
        await check_released(self.folder, before)

    @pytest.mark.process
    @pytest.mark.parametrize("ending", ENDINGS)
    async def test_t5_a_broken_connection_fails_its_calls_and_the_next_begins_with_a_hello(self, ending: str) -> None:
        async with self._relayed() as (p, relay):
            p.service.reactions["forward"] = p.service.reactions["heartbeat"] = lambda request: future()
            calls = asyncio.gather(
                fails_as_sent(p.net.forward(FORWARD, LONG)), fails_as_sent(p.net.heartbeat(BEAT, LONG))
            )
            await until(lambda: p.arrived("forward") and p.arrived("heartbeat"))
            p.service.reactions.clear()
            p.service.calls.clear()
            relay.end(ending)
            await calls
            await _connect(p)
            assert (p.service.calls[0][0], p.arrived("forward")) == ("hello", [])

    @pytest.mark.process
    @pytest.mark.parametrize("ending", ["reset", "close"])
    async def test_t5_a_connection_that_breaks_within_a_response_fails_its_call(self, ending: str) -> None:
        async with self._relayed() as (p, relay):
            relay.stalls_after = MIB // 4
            p.service.reactions["forward"] = lambda request: ForwardResponse(os.urandom(MIB))
            call = asyncio.ensure_future(p.net.forward(FORWARD, LONG))
            await until(lambda: relay.stalled, "the large response is sent")
            relay.end(ending)
            await fails_as_sent(call)
            await _connect(p)
            assert p.arrived("forward") == [FORWARD]

    @pytest.mark.process
    @pytest.mark.parametrize("ending", ["reset", "close"])
    async def test_t6_a_snapshot_whose_connection_breaks_fails_at_both_ends_and_goes_on(self, ending: str) -> None:
        content = os.urandom(4 * MIB)
        request = announced(content)
        async with self._relayed() as (p, relay):
            relay.stalls_after = 2 * MIB
            sending = asyncio.ensure_future(p.net.install_snapshot(request, BytesSource(request.meta, content), LONG))
            await until(lambda: relay.stalled and p.arrived("install_snapshot"))
            relay.end(ending)
            with pytest.raises(RPCError) as failed:
                await sending
            assert not isinstance(failed.value, RPCTimeout)
            await until(lambda: p.service.stream_errors, "the receiver's chunks raise an error")
            await retry(lambda: p.net.install_snapshot(request, BytesSource(request.meta, content), LONG))
            assert same_bytes(bytes(p.service.snapshot_bytes["aa-01"]), content)

    @pytest.mark.process
    @pytest.mark.parametrize("ending", ENDINGS)
    async def test_t8_an_announcement_whose_connection_breaks_is_an_rpc_error(self, ending: str) -> None:
        async with self._relayed() as (p, relay):
            await self._announce(p)

            def break_instead(announcement: object) -> object:
                relay.end(ending)
                return future()

            p.service.reactions["announce"] = break_instead
            with pytest.raises(RPCError):
                await self._announce(p)

    # --- Strangers ----------------------------------------------------------------------------------------------------

    @pytest.mark.process
    async def test_t6_the_stream_of_a_snapshot_is_not_accepted_again_without_a_handshake(self) -> None:
        request = announced(b"s" * 1000)
        async with self._relayed() as (p, relay):
            await p.net.install_snapshot(request, BytesSource(request.meta, b"s" * 1000), LONG)
            for recorded in [bytes(wire.sent) for wire in relay.wires if b"s" * 1000 in wire.sent]:
                p.service.calls.clear()
                reader, writer = await asyncio.open_connection(relay.host, relay.port)
                writer.write(recorded)
                with suppress(OSError):
                    await asyncio.wait_for(reader.read(), 1.0)
                reset(writer)
                assert p.arrived("hello") or not p.arrived("install_snapshot"), "a ticket is valid twice"

    @pytest.mark.process
    async def test_t7_strangers_who_have_left_do_not_count_against_peers(self) -> None:
        """They come in crowds above the limit, and leave in silence, after garbage, or during or after a handshake."""
        async with self._relayed() as (p, relay):
            opening = max((wire.opening for wire in relay.wires), key=len)
            lines = dict.fromkeys((await self._first_lines(p, relay)).values())
            garbled = [line + b"\0\0\0\1\xc1" for line in lines]
            texts = [b"", b"\xff\xfe \0 x\n", opening[:-1], opening, *lines, *garbled]
            crowd = STRANGERS if _may_open_files() else 1
            before = len(resources(self.folder))
            for said, leave in product(texts, [reset, asyncio.StreamWriter.close]):
                for _ in range(STRANGERS // crowd):
                    with ExitStack() as stack:
                        for _ in range(crowd):
                            with suppress(OSError):
                                writer = (await asyncio.open_connection(relay.host, relay.port))[1]
                                stack.callback(leave, writer)
                                writer.write(said)
                        await asyncio.sleep(0)
                await until(lambda: len(resources(self.folder)) < before + 10, "the sockets of strangers are closed")
            p.net = p.source.connect("n2", p.address, p.caller)
            await _connect(p)

    @pytest.mark.process
    @pytest.mark.parametrize("said", ["nothing", "half a handshake", "a trickle", "snapshot", "announcement"])
    async def test_t7_strangers_who_stay_do_not_keep_peers_out(self, said: str) -> None:
        """A transport that limits its connections must drop those without a handshake, and only those."""
        if not _may_open_files():
            not_shown(f"what a crowd of strangers does, because it needs ulimit -n {3 * STRANGERS}")
        async with self._relayed() as (p, relay):
            opening = max((wire.opening for wire in relay.wires), key=len)
            gate = future()
            writers: list[asyncio.StreamWriter] = []
            texts = {
                "nothing": b"",
                "a trickle": b"",
                "half a handshake": opening[:-1],
                **await self._first_lines(p, relay),
            }
            p.service.reactions["forward"] = lambda request: gate
            pending = asyncio.gather(p.net.forward(FORWARD, 3 * LONG), return_exceptions=True)
            await until(lambda: p.arrived("forward"))

            async def trickle() -> None:
                for byte in opening[:-1] if said == "a trickle" else b"":
                    await asyncio.sleep(1)
                    for writer in writers:
                        if not writer.is_closing():
                            writer.write(bytes([byte]))

            trickling = asyncio.ensure_future(trickle())
            try:
                for _ in range(STRANGERS):
                    with suppress(OSError):
                        writers.append((await asyncio.open_connection(relay.host, relay.port))[1])
                        writers[-1].write(texts[said])
                await p.target.serve("other", RecordingService("n2", group="other"))
                net = p.source.connect("n2", p.address, RecordingService("n1", group="other"))
                await retry(lambda: net.heartbeat(BEAT, LONG))
            finally:
                trickling.cancel()
                for writer in writers:
                    reset(writer)
            assert not gate.done(), "the connection of a peer was dropped"
            gate.set_result(ForwardResponse(b"late"))
            assert list(await pending) == [ForwardResponse(b"late")]

    @pytest.mark.process
    @pytest.mark.parametrize("place", ["request", "response", "chunk", "greeting", "call", "snapshot", "announcement"])
    async def test_t7_a_frame_without_an_end_is_not_kept_in_memory(self, place: str) -> None:
        """In most formats, these bytes begin a frame of gigabytes. They go to a connection of a peer, or to a new one
        after its first line."""
        chunk, chunks = b"\x7f" * MIB, 4 * MAX_FRAME_BYTES // MIB
        async with self._relayed() as (p, relay), AsyncExitStack() as stack:
            writers = [wire.caller if place == "response" else wire.server for wire in relay.wires]
            if place == "chunk":
                sending = asyncio.ensure_future(p.net.install_snapshot(*stalling(), LONG))
                stack.push_async_callback(lambda: asyncio.gather(sending, return_exceptions=True))
                stack.callback(sending.cancel)
                await until(lambda: p.service.snapshot_bytes.get("aa-01"))
                await until_steady(lambda: relay.wires[-1].carried)
                writers = [relay.wires[-1].server]
            elif place not in ("request", "response"):
                line = (await self._first_lines(p, relay)).get(place, b"")
                writers = [(await asyncio.open_connection(relay.host, relay.port))[1]]
                stack.callback(reset, writers[0])
                writers[0].write(line)
            if not tracemalloc.is_tracing():
                tracemalloc.start()
                stack.callback(tracemalloc.stop)
            tracemalloc.reset_peak()
            before = tracemalloc.get_traced_memory()[0]
            for writer in writers:
                with suppress(OSError):  # the transport closes the connection, or stops reading
                    for _ in range(chunks):
                        writer.write(chunk)
                        await asyncio.wait_for(writer.drain(), 2.0)
            kept = tracemalloc.get_traced_memory()[1] - before
            assert kept < 3 * MAX_FRAME_BYTES, "the length of a frame has no limit"
            relay.end("reset")
            await _connect(p)
