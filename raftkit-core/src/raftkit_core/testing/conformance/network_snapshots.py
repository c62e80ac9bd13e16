"""Network cases for clause T6: the transfer of snapshots."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from raftkit_core.errors import (
    RPCError,
    RPCTimeout,
    StorageError,
)
from raftkit_core.testing.conformance.kit import same_bytes
from raftkit_core.testing.conformance.network_case import (
    LONG,
    MIB,
    SHORT,
    VOTE,
    NetworkCase,
    announced,
    future,
    retry,
    stalling,
    until,
    until_steady,
)
from raftkit_core.testing.recording_service import BytesSource, RecordingService
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.messages import (
    InstallSnapshotRequest,
    InstallSnapshotResponse,
)

PATIENT = 2.0
"""A timeout in seconds that a busy machine can keep, and that leaves room for a sign of life every second."""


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
            assert response == InstallSnapshotResponse(p.service.store_id, VOTE)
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
            async with asyncio.timeout(LONG):
                with pytest.raises(RPCError):
                    await p.net.install_snapshot(request, source, SHORT)
            await until(lambda: p.service.stream_errors)

    async def test_t6_an_error_of_the_installation_is_the_answer(self) -> None:
        async with self.pair() as p:

            def full(request: Any) -> Any:
                raise StorageError("no room for it")

            p.service.reactions["install_snapshot"] = full
            request = announced(b"s" * 1000)
            with pytest.raises(RPCError, match="no room for it"):
                await p.net.install_snapshot(request, BytesSource(request.meta, b"s" * 1000), LONG)

    async def test_t5_closing_ends_a_snapshot_under_way(self) -> None:
        async with self.pair() as p:
            request, source = stalling()
            sending = asyncio.ensure_future(p.net.install_snapshot(request, source, LONG))
            await until(lambda: p.service.count("install_snapshot"))
            await p.net.close()
            async with asyncio.timeout(LONG):
                with pytest.raises(RPCError):
                    await sending

    @pytest.mark.process  # no process, but too slow for every run
    async def test_t6_a_slow_transfer_and_a_slow_installation_are_progress(self) -> None:
        """Each of the two snapshots takes longer than its timeout."""
        content = b"s" * 12_000
        sent_slowly, installed_slowly = announced(content, "aa-01"), announced(content, "aa-02")
        source = BytesSource(sent_slowly.meta, content, chunk_bytes=1000)
        source.before_chunk = lambda offset: asyncio.sleep(PATIENT / 10)
        async with self.pair() as p:
            done = InstallSnapshotResponse(p.service.store_id, VOTE)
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

    async def test_t6_a_snapshot_is_read_only_as_fast_as_the_peer_takes_it(self) -> None:
        request = InstallSnapshotRequest(VOTE, msgspec.structs.replace(announced(b"").meta, size_bytes=192 * MIB))
        source = _Endless(request.meta, b"")
        async with self.pair() as p:
            await p.target.serve("other", _Stuck("n2", group="other"))
            net = p.source.connect("n2", p.address, RecordingService("n1", group="other"))
            sending = asyncio.ensure_future(net.install_snapshot(request, source, LONG))
            await until(lambda: source.sent)
            await until_steady(lambda: source.sent)
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
            assert source.sent < request.meta.size_bytes, "the whole snapshot is in the transport's buffers"

    async def test_t6_a_snapshot_that_the_peer_refuses_midway_fails_before_its_timeout(self) -> None:
        request = InstallSnapshotRequest(VOTE, msgspec.structs.replace(announced(b"").meta, size_bytes=32 * MIB))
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
            await until(lambda: p.service.stream_errors)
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
            async with asyncio.timeout(LONG / 2):
                await installing.wait()
                await (p.target.close() if ending == "close" else p.target.stop_serving("default"))
                with pytest.raises(RPCError):
                    await sending
