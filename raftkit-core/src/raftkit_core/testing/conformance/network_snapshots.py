"""Network cases for clause T6: the transfer of snapshots."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any

import msgspec
import pytest

from raftkit_core.errors import (
    RPCError,
    RPCTimeout,
    StorageError,
)
from raftkit_core.network.interface import RaftNetwork
from raftkit_core.testing.conformance.kit import same_bytes, within
from raftkit_core.testing.conformance.network_case import (
    BEAT,
    LONG,
    MIB,
    SAMPLE_VOTE,
    SHORT,
    NetworkCase,
    announced,
    append,
    fails_as_sent,
    future,
    retry,
    stalling,
    until,
    until_steady,
)
from raftkit_core.testing.recording_service import BytesSource, RecordingService
from raftkit_core.testing.virtual_time import VirtualTimeLoop
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.messages import (
    ForwardRequest,
    ForwardResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    ReadIndexRequest,
    ReadIndexResponse,
)

PATIENT = 2.0
"""A timeout in seconds that a busy machine can keep, and that leaves room for a sign of life every second."""


def _hurried_clock() -> Callable[[], Awaitable[None]]:
    """Return a function that puts the clock of asyncio's own event loop forward by a quarter of a second."""
    loop = asyncio.get_running_loop()
    skew = 0.0
    if isinstance(loop, asyncio.BaseEventLoop) and not isinstance(loop, VirtualTimeLoop):
        real = loop.time
        vars(loop)["time"] = lambda: real() + skew

    async def hurry() -> None:
        nonlocal skew
        skew += 0.25
        await asyncio.sleep(0.005)

    return hurry


class _Endless(BytesSource):
    """A large snapshot that is not held in memory. ``sent`` counts the bytes that the transport has read."""

    sent = 0

    async def open(self, offset: int = 0, chunk_bytes: int = MIB) -> AsyncIterator[bytes]:
        chunk = bytes(min(chunk_bytes, MIB))
        while self.sent < self.meta.size_bytes:
            self.sent += len(chunk)
            yield chunk


class _Stuck(RecordingService):
    """Takes one chunk of a snapshot, and then waits for ``outcome``."""

    def __init__(self, node_id: str, group: str) -> None:
        super().__init__(node_id, group=group)
        self.outcome: asyncio.Future[InstallSnapshotResponse] = future()

    async def install_snapshot(
        self, request: InstallSnapshotRequest, offset: int, chunks: AsyncIterator[bytes], peer: PeerIdentity
    ) -> InstallSnapshotResponse:
        await anext(chunks)
        return await self.outcome


class NetworkSnapshotCases(NetworkCase):
    """Cases for snapshots."""

    @pytest.mark.parametrize("size", [1, 100_000, 3 * MIB])
    async def test_t6_a_snapshot_arrives_whole(self, size: int) -> None:
        async with self.pair() as p:
            content = (bytes(range(251)) * (size // 251 + 1))[:size]
            request = announced(content)
            response = await p.net.install_snapshot(request, BytesSource(request.meta, content, size), LONG)
            assert response == InstallSnapshotResponse(p.service.store_id, SAMPLE_VOTE)
            [(_, arrived, peer)] = [call for call in p.service.calls if call[0] == "install_snapshot"]
            assert peer is not None
            assert (arrived, peer.node_id, peer.store_id) == (request, "n1", p.caller.store_id)
            assert same_bytes(bytes(p.service.snapshot_bytes["aa-01"]), content)

    @pytest.mark.parametrize("offset", [200_000, 500_000])
    async def test_t6_a_snapshot_goes_on_where_the_peer_is(self, offset: int) -> None:
        async with self.pair() as p:
            content = bytes(range(250)) * 2000
            request = announced(content)
            p.service.snapshot_bytes["aa-01"] = bytearray(content[:offset])
            source = BytesSource(request.meta, content)
            await p.net.install_snapshot(request, source, LONG)
            assert source.opened_at in ([offset], [])
            assert same_bytes(bytes(p.service.snapshot_bytes["aa-01"]), content)

    async def test_t6_a_snapshot_without_progress_ends_in_time(self) -> None:
        async with self.pair() as p:
            request, source = stalling()
            async with within(LONG, "a snapshot without progress fails at its timeout"):
                with pytest.raises(RPCError):
                    await p.net.install_snapshot(request, source, SHORT)
            await until(lambda: p.service.stream_errors, "the receiver's chunks raise an error")

    async def test_t6_an_error_of_the_installation_is_the_answer(self) -> None:
        async with self.pair() as p:

            def full(request: Any) -> Any:
                raise StorageError("no room for it")

            p.service.reactions["install_snapshot"] = full
            request = announced(b"s" * 1000)
            with pytest.raises(RPCError, match="no room for it"):
                await p.net.install_snapshot(request, BytesSource(request.meta, b"s" * 1000), LONG)

    async def test_t6_snapshots_of_two_senders_at_once_are_kept_apart(self) -> None:
        """An old leader may still be sending when the new one begins."""
        async with self.pair() as p, AsyncExitStack() as stack:
            stack.push_async_callback((third := self.factory("n3")).close)
            nets = {"n1": p.net, "n3": third.connect("n2", p.address, RecordingService("n3"))}
            requests = {name: announced(name.encode(), f"aa-0{name[1]}") for name in nets}
            gate = future()
            p.service.reactions["snapshot_offset"] = lambda request: asyncio.shield(gate)
            sending = asyncio.gather(
                *[
                    nets[name].install_snapshot(request, BytesSource(request.meta, name.encode()), LONG)
                    for name, request in requests.items()
                ]
            )
            await until(lambda: p.service.count("snapshot_offset") == 2)
            gate.set_result(0)
            await sending
            assert p.service.snapshot_bytes == {"aa-01": b"n1", "aa-03": b"n3"}
            calls = p.service.calls
            assert {peer.node_id: each for kind, each, peer in calls if peer and kind == "install_snapshot"} == requests

    async def test_t5_closing_ends_a_snapshot_under_way(self) -> None:
        async with self.pair() as p:
            request, source = stalling()
            sending = asyncio.ensure_future(p.net.install_snapshot(request, source, LONG))
            await until(lambda: p.service.count("install_snapshot"))
            await p.net.close()
            async with within(LONG, "close fails the snapshot"):
                await fails_as_sent(sending)

    @pytest.mark.process  # no process, but too slow for every run
    async def test_t6_a_slow_transfer_and_a_slow_installation_are_progress(self) -> None:
        """Each of the two snapshots takes longer than its timeout."""
        content = b"s" * 12_000
        sent_slowly, installed_slowly = announced(content, "aa-01"), announced(content, "aa-02")
        source = BytesSource(sent_slowly.meta, content, chunk_bytes=1000)
        source.before_chunk = lambda offset: asyncio.sleep(PATIENT / 10)
        async with self.pair() as p:
            done = InstallSnapshotResponse(p.service.store_id, SAMPLE_VOTE)
            other = RecordingService("n2", group="other")
            other.reactions["install_snapshot"] = lambda request: asyncio.sleep(PATIENT * 1.2, done)
            await p.target.serve("other", other)
            net = p.source.connect("n2", p.address, RecordingService("n1", group="other"))
            await net.hello(LONG)
            outcomes = await asyncio.gather(
                p.net.install_snapshot(sent_slowly, source, PATIENT),
                net.install_snapshot(installed_slowly, BytesSource(installed_slowly.meta, content), PATIENT),
                return_exceptions=True,
            )
            assert list(outcomes) == [done, done]
            assert bytes(p.service.snapshot_bytes["aa-01"]) == bytes(other.snapshot_bytes["aa-02"]) == content

    @pytest.mark.process  # no process, but too slow for every run
    async def test_t6_only_the_timeout_of_the_caller_limits_a_slow_snapshot_or_call(self) -> None:
        """The clock of the event loop runs fast. That may confuse a transport with timers of its own, so only a failure
        at the real speed counts."""
        try:
            await self._take_a_minute(is_hurried=True)
        except Exception:
            await self._take_a_minute(is_hurried=False)

    async def _take_a_minute(self, *, is_hurried: bool) -> None:
        content = bytes(70 * 64 * 1024)
        hurry = _hurried_clock()
        request = announced(content)
        slow = BytesSource(request.meta, content)
        done = InstallSnapshotResponse("s", SAMPLE_VOTE)
        slow.before_chunk = lambda offset: asyncio.sleep(1)  # 64 KiB a second

        async def stalls(net: RaftNetwork) -> None:
            async with within(5.0 + LONG, "a snapshot without progress fails at its timeout"):
                with suppress(RPCError):
                    await net.install_snapshot(*stalling(), 5.0)

        async with self.pair() as p:
            services = [RecordingService("n2", group=group) for group in "abc"]
            nets = [p.source.connect("n2", p.address, RecordingService("n1", group=group)) for group in "abc"]
            for service, net in zip(services, nets, strict=True):
                await p.target.serve(service.group, service)
                await retry(partial(net.append_entries, append(0), LONG))
            await retry(lambda: p.net.heartbeat(BEAT, LONG))
            await retry(lambda: p.net.append_entries(append(0), LONG))
            services[1].reactions["install_snapshot"] = lambda _: asyncio.sleep(70, done)
            p.service.reactions["forward"] = lambda _: asyncio.sleep(45, ForwardResponse(b""))
            p.service.reactions["read_index"] = lambda _: asyncio.sleep(45, ReadIndexResponse(None))
            calls = (
                nets[0].install_snapshot(request, slow, LONG),
                nets[1].install_snapshot(request, BytesSource(request.meta, content), LONG),
                stalls(nets[2]),
                p.net.forward(ForwardRequest("write", b"", 60_000), 60.0),
                p.net.read_index(ReadIndexRequest("lease", 60_000), 60.0),
            )
            tasks: list[asyncio.Future[Any]] = [asyncio.ensure_future(each) for each in calls]
            try:
                await until(lambda: all(service.count("install_snapshot") for service in services))
                await until(lambda: p.arrived("forward") and p.arrived("read_index"))
                waited = asyncio.gather(*tasks)
                while is_hurried and not waited.done():
                    await hurry()
                await waited
                await retry(lambda: nets[2].append_entries(append(1), LONG))  # after it has been idle
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    async def test_t6_a_snapshot_is_read_only_as_fast_as_the_peer_takes_it(self) -> None:
        request = InstallSnapshotRequest(
            SAMPLE_VOTE, msgspec.structs.replace(announced(b"").meta, size_bytes=192 * MIB)
        )
        source = _Endless(request.meta, b"")
        async with self.pair() as p:
            await p.target.serve("other", _Stuck("n2", group="other"))
            net = p.source.connect("n2", p.address, RecordingService("n1", group="other"))
            sending = asyncio.ensure_future(net.install_snapshot(request, source, LONG))
            await until(lambda: source.sent, "the transport begins to read the snapshot")
            await until_steady(lambda: source.sent)
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
            assert source.sent < request.meta.size_bytes, "the whole snapshot is in the transport's buffers"

    async def test_t6_a_snapshot_that_the_peer_refuses_midway_fails_before_its_timeout(self) -> None:
        request = InstallSnapshotRequest(SAMPLE_VOTE, msgspec.structs.replace(announced(b"").meta, size_bytes=32 * MIB))
        async with self.pair() as p:
            service = _Stuck("n2", group="other")
            service.outcome.set_exception(StorageError("no room for it"))
            await p.target.serve("other", service)
            net = p.source.connect("n2", p.address, RecordingService("n1", group="other"))
            with pytest.raises(RPCError) as failed:
                await net.install_snapshot(request, _Endless(request.meta, b""), LONG)
            assert not isinstance(failed.value, RPCTimeout)

    async def test_t6_a_snapshot_whose_source_fails_is_not_installed_and_can_be_sent_again(self) -> None:
        content = bytes(range(250)) * 1000
        request = announced(content)
        source = BytesSource(request.meta, content)
        async with self.pair() as p:

            async def fail(offset: int) -> None:
                if offset:
                    await until(lambda: p.service.count("install_snapshot"))
                    raise StorageError("the disk of the sender")

            source.before_chunk = fail
            with pytest.raises((StorageError, RPCError)):
                await p.net.install_snapshot(request, source, LONG)
            await until(lambda: p.service.stream_errors, "the receiver's chunks raise an error")
            await retry(lambda: p.net.install_snapshot(request, BytesSource(request.meta, content), LONG))
            assert same_bytes(bytes(p.service.snapshot_bytes["aa-01"]), content)

    @pytest.mark.parametrize("ending", ["stop_serving", "close"])
    async def test_t6_a_snapshot_fails_when_the_peer_stops(self, ending: str) -> None:
        request = announced(b"s" * 1000)
        async with self.pair() as p:
            installing = asyncio.Event()

            async def never(request: Any) -> None:
                installing.set()
                await future()

            p.service.reactions["install_snapshot"] = never
            sending = asyncio.ensure_future(
                p.net.install_snapshot(request, BytesSource(request.meta, b"s" * 1000), LONG)
            )
            async with within(LONG / 2, f"the installation begins, and {ending} returns and fails the snapshot"):
                await installing.wait()
                await (p.target.close() if ending == "close" else p.target.stop_serving("default"))
                with pytest.raises(RPCError):
                    await sending
