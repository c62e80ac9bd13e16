"""A simulated network that injects faults into the real frames and connections of the in-process transport.

Each frame, request or response, can be lost, delayed, duplicated, reordered, damaged or held. So a response may be lost
although its effect is durable. Frames of one connection keep their order unless ``reorder`` is set.

A damaged frame always ends its connection, even if it can still be decoded. On real networks the checksums of TCP and
TLS detect such frames.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from math import inf
from random import Random
from typing import Any, Protocol
from zlib import crc32

from raftkit_core.errors import NetworkError, Unreachable
from raftkit_core.network.calls import Connection
from raftkit_core.network.interface import RaftService
from raftkit_core.network.memory import MemoryHub, MemoryNetwork, MemoryNetworkFactory, _MemoryLink, _Stream
from raftkit_core.network.wire import (
    FrameError,
    Kind,
    SnapshotOffer,
    decode_answer,
    decode_frame,
    decode_request,
    request_kind,
)
from raftkit_core.testing.simulation.latency import Latency, range_of
from raftkit_core.testing.simulation.trace import Trace
from raftkit_core.types.autopilot import Announcement, AnnounceResponse
from raftkit_core.types.ids import NodeId
from raftkit_core.types.messages import InstallSnapshotRequest, InstallSnapshotResponse
from raftkit_core.types.snapshot import SnapshotMeta, SnapshotSource

HANDSHAKE_SHARE = 0.25
"""How much of a handshake's size counts on a narrow link, because it has this share of the time that HTTP allows."""
ARRIVAL_BURST_SECONDS = 0.002
PROGRESS_SECONDS = 0.25
NEVER_TWICE = frozenset({Kind.HELLO})
"""The kinds of frames that are never duplicated: only the handshake, because a connection has exactly one.

Any other request may be duplicated, including a write that a follower forwards to the leader.
"""


class WireObserver(Protocol):
    """Called with every message when a node sends it."""

    def asks(self, src: NodeId, dst: NodeId, kind: Kind, message: Any) -> None: ...
    def answers(self, src: NodeId, dst: NodeId, kind: Kind, request: Any, answer: Any) -> None: ...


class Weather:
    """Conditions of the network. Values are probabilities per frame, or seconds."""

    def __init__(self) -> None:
        self.latency: Latency = (0.0005, 0.003)
        self.tail = 0.0
        """Share of frames that take much longer, up to :attr:`tail_max`."""
        self.tail_max = 2.0
        self.loss = 0.0
        self.answer_loss = 0.0
        self.duplicate = 0.0
        self.reorder = 0.0
        self.corrupt = 0.0
        self.resets = 0.0
        """Share of frames that break their connection."""
        self.bursts = 0.0
        """Share of frames that are delayed and delivered together with the next ones."""
        self.bandwidth = 0.0
        """Bytes a second in each direction of each connection; 0 is unlimited."""

    def calm(self) -> None:
        self.__init__()  # type: ignore[misc]


class LastingFaults:
    """Faults of single links, each named by its source and its destination. Healing the network does not end them."""

    def __init__(self) -> None:
        self.frame_limits: dict[tuple[NodeId, NodeId], int] = {}
        """A larger frame never arrives, and holds up all later ones of its connection, as with a wrong MTU."""
        self.closed: set[tuple[NodeId, NodeId]] = set()
        """These links lose requests but carry responses, as a firewall does."""
        self.losses: dict[tuple[NodeId, NodeId], float] = {}
        """Share of the frames that are lost."""

    def loses(self, link: tuple[NodeId, NodeId], random: Random, *, answer: bool) -> bool:
        if link in self.closed and not answer:
            return True
        return link in self.losses and random.random() < self.losses[link]


class SimHub(MemoryHub):
    """The network of one simulation. ``contexts`` returns the ``contextvars`` context for a node's callbacks."""

    def __init__(
        self, name: str, random: Random, trace: Trace, observer: WireObserver, contexts: Callable[[NodeId], Context]
    ) -> None:
        super().__init__(name)
        self.random = random
        self.trace = trace
        self.observer = observer
        self.contexts = contexts
        self.weather = Weather()
        self.lasting = LastingFaults()
        self._on_snapshot_chunk: Callable[[NodeId, SnapshotMeta, int, bytes], None] = lambda src, meta, at, chunk: None
        """Called with each chunk of a snapshot, and its offset, as its sender has read it."""
        self._on_announcement: Callable[[Announcement], None] = lambda announcement: None
        self._held: dict[tuple[NodeId, NodeId], list[Callable[[], None]]] = {}

    def hold(self, src: NodeId, dst: NodeId) -> None:
        """Delay all frames from ``src`` to ``dst`` until :meth:`release` is called."""
        self._held.setdefault((src, dst), [])

    def release(self) -> None:
        held, self._held = self._held, {}
        for deliveries in held.values():
            for deliver in deliveries:
                deliver()

    def holding(self, src: NodeId, dst: NodeId) -> list[Callable[[], None]] | None:
        return self._held.get((src, dst))

    def delays(self, src: NodeId, dst: NodeId, *, answer: bool, twice: bool) -> tuple[float, ...]:
        """Draw the delay of each delivery of a frame: one normally, none if it is lost, two if it is duplicated.

        ``answer`` says that the frame is a response, and ``twice`` that it may be duplicated.
        """
        if (self._cuts or self._isolated) and self.fault(src, dst) is not None:
            self.trace.seen("net.answer_cut" if answer else "net.cut")
            return ()
        if self.lasting.loses((src, dst), self.random, answer=answer):
            return ()
        weather = self.weather
        draw = self.random.random
        loss = weather.loss if not answer else max(weather.loss, weather.answer_loss)
        if loss and draw() < loss:
            self.trace.seen("net.answer_lost" if answer else "net.lost")
            return ()
        low, high = range_of(weather.latency)
        delay = low + draw() * (high - low)
        if weather.tail and draw() < weather.tail:
            delay += min(weather.tail_max, 0.02 / (1.0 - draw()))
            self.trace.seen("net.tail")
        if twice and weather.duplicate and draw() < weather.duplicate:
            self.trace.seen("net.duplicate")
            return (delay, delay + low + draw() * 20 * high)
        return (delay,)


class _Direction:
    """One direction of a connection."""

    def __init__(
        self,
        hub: SimHub,
        src: NodeId,
        dst: NodeId,
        deliver: Callable[[list[bytes]], None],
        receiving: Callable[[], None],
        *,
        answer: bool,
    ) -> None:
        self._hub = hub
        self._src = src
        self._dst = dst
        self._deliver = deliver
        self._answer = answer
        self._receiving = receiving
        self._last = self._free_at = 0.0
        self._together: list[bytes] = []
        """Frames that have arrived but are held back briefly, so that they are delivered in one burst."""
        self._is_blocked = False
        self._is_new = True
        self.closed = False

    def push(self, frame: bytes, *, twice: bool) -> None:
        hub = self._hub
        loop = asyncio.get_running_loop()
        size = len(frame) * (HANDSHAKE_SHARE if self._is_new else 1)
        self._is_new = False
        self._is_blocked |= len(frame) > hub.lasting.frame_limits.get((self._src, self._dst), inf)
        if self._is_blocked:
            return
        held = hub.holding(self._src, self._dst)
        if held is not None:
            hub.trace.seen("net.answer_held" if self._answer else "net.held")
            held.append(lambda: self._arrive_at(loop.time() + 0.001, frame))
            return
        for delay in hub.delays(self._src, self._dst, answer=self._answer, twice=twice):
            due = self._transmit(size, loop) + delay
            if not hub.weather.reorder or hub.random.random() >= hub.weather.reorder:
                due = max(due, self._last + 1e-7)  # frames keep their order, as in a TCP stream
                self._last = due
            elif due < self._last:
                hub.trace.seen("net.reorder")
            self._arrive_at(due, frame)

    def _transmit(self, size: float, loop: asyncio.AbstractEventLoop) -> float:
        """Return when the last of ``size`` bytes leaves. Until then, the receiver sees bytes arrive."""
        hub = self._hub
        if not hub.weather.bandwidth:
            return loop.time()
        moment = max(loop.time(), self._free_at)
        self._free_at = moment + size / hub.weather.bandwidth
        while (moment := moment + PROGRESS_SECONDS) < self._free_at:
            loop.call_at(moment, self._part_arrives, context=hub.contexts(self._dst))
        return self._free_at

    def _part_arrives(self) -> None:
        if not self.closed and self._hub.fault(self._src, self._dst) is None:
            self._receiving()

    def _arrive_at(self, due: float, frame: bytes) -> None:
        asyncio.get_running_loop().call_at(due, self._arrive, frame, context=self._hub.contexts(self._dst))

    def _arrive(self, frame: bytes) -> None:
        hub = self._hub
        if self.closed:
            return
        if self._together:
            self._together.append(frame)
        elif hub.weather.bursts and hub.random.random() < hub.weather.bursts:
            self._together.append(frame)
            asyncio.get_running_loop().call_later(ARRIVAL_BURST_SECONDS, self._arrive_together)
        else:
            self._deliver([frame])

    def _arrive_together(self) -> None:
        frames, self._together = self._together, []
        if len(frames) > 1:
            self._hub.trace.seen("net.burst")
        if not self.closed:
            self._deliver(frames)


class SimLink(_MemoryLink):
    """A connection with both directions."""

    _hub: SimHub
    _server: SimNetworkFactory

    def __init__(
        self,
        client: SimNetworkFactory,
        server: SimNetworkFactory,
        group: str,
        connection: Connection,
        lane: str,
        service: RaftService,
    ) -> None:
        hub = client.hub
        super().__init__(hub, client.node_id, server, group, connection, lane, service)
        self._client = client
        self._lane = lane
        self._asked: dict[int, tuple[Kind, Any]] = {}
        self._up = _Direction(hub, self._src, self._dst, self._request_arrived, self.served.receiving, answer=False)
        self._down = _Direction(hub, self._dst, self._src, self._response_arrived, connection.receiving, answer=True)

    def send(self, frame: bytes, request_id: int) -> None:
        if self._aborted or self._client.dead:
            return
        header = decode_frame(frame)
        kind = request_kind(header.kind)
        message = decode_request(kind, header.body)
        self._hub.counts[kind.name.lower()] += 1
        self._hub.trace.event("ask", self._src, (self._dst, kind.name, message), crc32(frame))
        self._hub.observer.asks(self._src, self._dst, kind, message)
        if kind is Kind.FORWARD and message.operation in ("write_batch", "more_outcomes"):
            self._hub.trace.seen(f"forward.{message.operation}")
        if self._hub.fault(self._src, self._dst) == "refused":
            error = Unreachable(f"{self._dst} cannot be reached from {self._src}")
            asyncio.get_running_loop().call_soon(self._connection.fail, request_id, error)
            return
        self._asked[request_id] = (kind, message)
        self._up.push(self._damaged(frame), twice=kind not in NEVER_TWICE)

    def abort(self) -> None:
        self._up.closed = self._down.closed = True
        super().abort()

    def _damaged(self, frame: bytes) -> bytes:
        """Return ``frame``, or sometimes a copy with one flipped bit. Sometimes also reset the connection."""
        hub = self._hub
        weather = hub.weather
        if weather.corrupt and hub.random.random() < weather.corrupt:
            hub.trace.seen("net.corrupt")
            position = hub.random.randrange(len(frame))
            return (
                _GARBAGE
                + frame[:position]
                + bytes([frame[position] ^ (1 << hub.random.randrange(8))])
                + frame[position + 1 :]
            )
        if weather.resets and hub.random.random() < weather.resets:
            hub.trace.seen("net.reset")
            asyncio.get_running_loop().call_soon(self.lose, NetworkError("the connection was reset"))
        return frame

    def _request_arrived(self, frames: list[bytes]) -> None:
        if self._server.dead:
            return
        whole, garbage = _up_to_garbage(frames)
        try:
            if whole:
                self.served.received_many(whole)
        except FrameError as error:
            self._broken(error)
        if garbage is not None:
            self._garbage_arrived(garbage, lambda damaged: self.served.received(damaged))

    def _send_answer(self, frame: bytes) -> None:
        if self._aborted or self._server.dead:
            return
        header = decode_frame(frame)
        # After the handshake, the id 0 is that of a report of progress.
        asked = self._asked.get(header.request_id) if header.request_id else self._asked.pop(0, None)
        if asked is not None:
            kind, request = asked
            if header.kind == Kind.ANSWER:
                answer = decode_answer(kind, header.body)
                self._hub.trace.event("answer", self._dst, (self._src, kind.name, answer), crc32(frame))
                self._hub.observer.answers(self._dst, self._src, kind, request, answer)
            else:
                self._hub.trace.event("error", self._dst, (self._src, kind.name, bytes(header.body)))
        self._down.push(self._damaged(frame), twice=False)

    def _response_arrived(self, frames: list[bytes]) -> None:
        if self._client.dead:
            return
        whole, garbage = _up_to_garbage(frames)
        if whole:
            self._connection.received_many(whole)
        if garbage is not None:
            self._garbage_arrived(garbage, self._connection.received)

    def _garbage_arrived(self, frame: bytes, receive: Callable[[bytes], None]) -> None:
        """Pass damaged bytes to the real decoder, and end the connection in any case."""
        damaged = frame[len(_GARBAGE) :]
        try:
            decode_frame(damaged)
        except FrameError:
            self._hub.trace.seen("net.corrupt_found_by_codec")
            with suppress(FrameError):
                receive(damaged)
        self.lose(NetworkError(f"{self._dst} closed the connection: damaged bytes"))


_GARBAGE = b"\x00damaged\x00"


def _up_to_garbage(frames: list[bytes]) -> tuple[list[bytes], bytes | None]:
    """The frames before the first damaged one, and the damaged one."""
    for position, frame in enumerate(frames):
        if frame.startswith(_GARBAGE):
            return frames[:position], frame
    return frames, None


class SimNetwork(MemoryNetwork):
    """The connection of one node to one peer over the simulated network."""

    _factory: SimNetworkFactory

    def _open(self, connection: Connection, lane: str) -> SimLink:
        link = SimLink(self._factory, self._server(), self._group, connection, lane, self._service)
        link._server.links[link] = None
        return link

    def _server(self) -> SimNetworkFactory:
        server = super()._server()
        assert isinstance(server, SimNetworkFactory), "one hub, one kind of network"
        return server

    async def stream_snapshot(
        self,
        request: InstallSnapshotRequest,
        source: SnapshotSource,
        offer: SnapshotOffer,
        progressed: Callable[[], None],
    ) -> InstallSnapshotResponse:
        hub = self._factory.hub
        src = self._factory.node_id
        dst = self._address
        hub.trace.event("ask", src, (dst, "INSTALL_SNAPSHOT", request.meta))
        hub.observer.asks(src, dst, Kind.INSTALL_SNAPSHOT, request)
        server = self._server()
        response = await super().stream_snapshot(request, _Damaging(source, hub, src), offer, progressed)
        if server.dead:  # its task may have gone on, but a crashed process sends nothing
            raise NetworkError("the snapshot stream broke")
        return response

    async def _passage(self) -> None:
        """Delay the next chunk of a snapshot as the network would. Raises: NetworkError if the connection breaks."""
        hub = self._factory.hub
        src = self._factory.node_id
        dst = self._address
        weather = hub.weather
        if (src, dst) in hub.lasting.frame_limits:
            await asyncio.Event().wait()  # the transfer's timeout ends this
        if hub.holding(src, dst) is not None or hub.holding(dst, src) is not None:
            await asyncio.sleep(0.5)
        await asyncio.sleep(hub.random.uniform(*range_of(weather.latency)))
        if weather.loss and hub.random.random() < weather.loss:
            hub.trace.seen("net.snapshot_broken")
            raise NetworkError("the snapshot stream broke")
        await super()._passage()


class _Damaging(SnapshotSource):
    """The bytes of a snapshot, delayed and sometimes damaged on the way."""

    def __init__(self, source: SnapshotSource, hub: SimHub, src: NodeId) -> None:
        self.meta = source.meta
        self._src = src
        self._source = source
        self._hub = hub

    async def open(self, offset: int = 0, chunk_bytes: int = 1024 * 1024) -> Any:
        chunk_bytes = min(chunk_bytes, int(self._hub.weather.bandwidth) or chunk_bytes)  # progress in each second
        async for chunk in self._source.open(offset, chunk_bytes):
            self._hub._on_snapshot_chunk(self._src, self.meta, offset, chunk)
            offset += len(chunk)
            if bandwidth := self._hub.weather.bandwidth:
                await asyncio.sleep(len(chunk) / bandwidth)
            corrupt = self._hub.weather.corrupt
            if corrupt and self._hub.random.random() < corrupt:
                self._hub.trace.seen("net.snapshot_corrupt")
                position = self._hub.random.randrange(len(chunk))
                chunk = chunk[:position] + bytes([chunk[position] ^ 1]) + chunk[position + 1 :]
            yield chunk

    async def close(self) -> None:
        await self._source.close()


class SimNetworkFactory(MemoryNetworkFactory):
    """The transport of one process. After a crash, ``dead`` is true and nothing is sent or delivered any more.

    Peers reach it by the name of the process, and also at ``address`` if that is given.
    """

    def __init__(self, hub: SimHub, name: str, *, address: NodeId | None = None) -> None:
        super().__init__(hub.name, name)
        self._hub = hub
        self._served_at = name if address is None else address
        self.dead = False

    @property
    def hub(self) -> SimHub:
        return self._hub

    def connect(self, target: NodeId, node: Any, service: RaftService) -> SimNetwork:
        network = SimNetwork(self, target, self._address_of(node.peer), service)
        self._networks = [known for known in self._networks if not known.is_closed]
        self._networks.append(network)
        return network

    async def serve(self, group: str, service: RaftService) -> None:
        await super().serve(group, service)
        self._hub.serving[self._served_at] = self

    async def announce(self, address: str, announcement: Announcement, timeout: float) -> AnnounceResponse:
        self._hub._on_announcement(announcement)
        return await super().announce(address, announcement, timeout)

    async def receive_announcement(self, body: bytes) -> AnnounceResponse:
        context = self._hub.contexts(self.node_id).copy()
        response = await asyncio.get_running_loop().create_task(super().receive_announcement(body), context=context)
        if self.dead:
            raise NetworkError(f"{self.node_id} closed the connection")
        self._hub.trace.event("answer", self.node_id, ("ANNOUNCE", response.refusal, response.waiting))
        return response

    async def _carry(self, src: NodeId, dst: NodeId) -> None:
        if self.dead or self._hub.fault(src, dst) == "refused":
            raise Unreachable(f"{dst} cannot be reached from {src}")
        is_held = self._hub.holding(src, dst) is not None
        delays = () if is_held else self._hub.delays(src, dst, answer=src != self.node_id, twice=False)
        await (asyncio.sleep(delays[0]) if delays else asyncio.Event().wait())

    def open_stream(self, offer: SnapshotOffer) -> _Stream:
        held = self._tickets.get(offer.ticket)
        stream = self._hub.contexts(self.node_id).copy().run(super().open_stream, offer)
        if held is not None:
            request, peer = held[1], held[2]
            stream.task.add_done_callback(lambda task: self._installed(task, peer.node_id, request))
        return stream

    def _installed(self, task: asyncio.Task[InstallSnapshotResponse], sender: NodeId, request: Any) -> None:
        if not self.dead and not task.cancelled() and task.exception() is None:
            answer = task.result()
            self._hub.trace.event("answer", self.node_id, (sender, "INSTALL_SNAPSHOT", answer))
            self._hub.observer.answers(self.node_id, sender, Kind.INSTALL_SNAPSHOT, request, answer)

    def crash(self, *, reset: bool) -> None:
        """Stop all traffic of a crashed process. With ``reset`` its peers learn that the connections broke."""
        self.dead = True
        for address in (self.node_id, self._served_at):
            if self._hub.serving.get(address) is self:
                del self._hub.serving[address]
        for link in list(self.links):
            if reset:
                link.lose(NetworkError(f"{self.node_id} closed the connection"))
            else:
                link.abort()


__all__ = ["SimHub"]
