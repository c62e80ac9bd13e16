"""``/v3/watch``: streams the changes of a key or a range.

Each JSON document is one HTTP chunk, because clients decode chunk by chunk. The events of one revision are in one
document.

As in etcd, a watch survives a loss of quorum, unless its client asks for a leader. Clients such as etcd3gw never open a
watch again once it has ended.
"""

import asyncio
from typing import Any

from aiohttp import web

from raftkit_core.errors import Compacted, RaftError
from raftkit_core.kv.watch import RangeWatch, take_at_most
from raftkit_core.types.keys import If, KeyChange, Keys
from raftkit_http.api.deferred import ITEM_BYTES, Encoding, deferred_list
from raftkit_http.api.middleware import Call
from raftkit_http.api.streams import (
    DISCONNECT_POLL_SECONDS,
    STREAM_HEADERS,
    STREAM_WRITE_BYTES,
    Stream,
    require_watch_slot,
)
from raftkit_http.etcd.compaction import require_uncompacted
from raftkit_http.etcd.contact import require_leader_if_asked
from raftkit_http.etcd.failures import stream_failure, unsupported
from raftkit_http.etcd.keys import NO_END, keys_of
from raftkit_http.etcd.requests import WatchCreateRequest, WatchRequest, enum_value, read_request
from raftkit_http.etcd.responses import Message, applied_revision, header, key_value, message
from raftkit_http.etcd.writing import write
from raftkit_http.protocol.schema import JSON_TYPE
from raftkit_http.routes import rights
from raftkit_http.routes.write import require_kv

_FILTERS = {"NOPUT": "PUT", "NODELETE": "DELETE"}
"""The type of the events that each filter removes."""


async def post_watch(call: Call) -> web.StreamResponse:
    call.require_slot()
    require_kv(call.raft)
    request = (await read_request(call, WatchRequest)).create_request
    if request is None:
        raise unsupported("watch requests other than create_request", "to cancel a watch, close its connection")
    stream = Stream(call, STREAM_HEADERS | {"Content-Type": JSON_TYPE})
    sender = _Sender(call, request, stream)
    if request.range_end not in (b"", NO_END) and request.range_end <= request.key:
        return await stream.serve(sender.refuse_empty_range)
    keys = keys_of(request.key or b"\0", request.range_end)  # etcd takes an empty key as the lowest one
    rights.require_keys(call, keys)
    require_watch_slot(call)
    call.node.check_has_state()
    try:
        watch = await _open(call, keys, request.start_revision)
    except Compacted as error:
        oldest = error.oldest
        await _move_revision_to(call, oldest)
        return await stream.serve(lambda: sender.refuse_compacted(oldest))
    take_at_most(watch, STREAM_WRITE_BYTES)
    return await stream.serve(lambda: sender.follow(watch, keys))


async def _open(call: Call, keys: Keys, start_revision: int) -> RangeWatch:
    """Raises: Compacted."""
    if start_revision <= 0:
        return call.raft.watch_range(keys, needs_leader=False)
    require_uncompacted(call, start_revision)
    return await call.raft.resume_watch_range(keys, start_revision, needs_leader=False)


async def _move_revision_to(call: Call, oldest: int) -> None:
    """Make sure that a watch can begin at the revision of the next read.

    After a cancelled watch, Patroni reads its keys and watches from the revision of that read, not from the next one.
    After a restart or a snapshot, a node has no changes up to and including its current revision. So in an idle cluster
    Patroni would be refused for ever. A blank entry moves the current revision to one that can be watched.
    """
    if applied_revision(call.raft) < oldest:
        await write(call, If())


class _Sender:
    """Sends the documents of one watch."""

    def __init__(self, call: Call, request: WatchCreateRequest, stream: Stream) -> None:
        """Raises: BadRequest for an unknown filter."""
        self._call = call
        self._request = request
        self._stream = stream
        self._hidden = {enum_value("filters", each, _FILTERS) for each in request.filters}

    async def refuse_empty_range(self) -> None:
        await self._send(None, watch_id=-1, created=True, canceled=True, cancel_reason="mvcc: watcher range is empty")

    async def refuse_compacted(self, oldest: int) -> None:
        await self._send(None, created=True)
        await self._cancel(oldest)

    async def follow(self, watch: RangeWatch, keys: Keys) -> None:
        """Send changes until the watch ends or the client disconnects."""
        await self._send(watch.position if self._request.start_revision <= 0 else None, created=True)
        try:
            while not self._stream.is_gone:
                await self._forward(watch, keys)
        except Compacted as error:
            await self._cancel(error.oldest)
        except RaftError as error:
            await self._stream.send(stream_failure(error, self._call.caller))

    async def _forward(self, watch: RangeWatch, keys: Keys) -> None:
        """Send the next changes. If there are none for ``watch_progress_seconds``, report the current revision to a
        client that has asked for it."""
        call = self._call
        until = call.now() + call.api.limits.watch_progress_seconds
        while (left := until - call.now()) > 0:
            changes = await watch.take(timeout=min(left, DISCONNECT_POLL_SECONDS))
            call.caller = call.api.access.require_current(call.caller)
            rights.require_keys(call, keys)
            if shown := [change for change in changes if _type_of(change) not in self._hidden]:
                changes.clear()
                return await self._send_changes(shown)
            if self._stream.is_gone:
                return
            if changes:
                await asyncio.sleep(0)
            else:
                call.node.check_has_state()  # a removed node will never get another change
                require_leader_if_asked(call)
        # Clients resume after the reported revision. So a node that has not reached the watch's start reports none.
        if self._request.progress_notify and watch.position <= applied_revision(call.raft):
            await self._send(watch.position)

    def _size_of(self, change: KeyChange) -> int:
        size = key_bytes = ITEM_BYTES + len(change.key)
        for record in (change.record, change.previous if self._request.prev_kv else None):
            if record is not None:
                size += key_bytes + len(record.value)
        return size

    async def _send_changes(self, changes: list[KeyChange]) -> None:
        """Empties ``changes``, so that their values take no memory while the reader is slow."""
        size = sum(map(self._size_of, changes))
        async with self._stream.holding(size):
            pieces = await self._encoded(changes[-1].revision, events=deferred_list(changes, self._event, size))
            changes.clear()
            await self._stream.send_chunk(pieces)

    def _event(self, change: KeyChange) -> Message:
        previous = key_value(change.previous) if self._request.prev_kv else None
        if change.record is not None:
            return message(kv=key_value(change.record), prev_kv=previous)
        deleted = message(key=change.key.encode(), mod_revision=change.revision)
        return message(type="DELETE", kv=deleted, prev_kv=previous)

    async def _cancel(self, oldest: int) -> None:
        """Say that the wanted changes are no longer kept. The header has no revision, so that the client does not take
        it for progress."""
        await self._send(0, canceled=True, compact_revision=oldest)

    async def _send(self, revision: int | None, **fields: Any) -> None:
        await self._stream.send_chunk(await self._encoded(revision, **fields))

    async def _encoded(self, revision: int | None, **fields: Any) -> list[bytes]:
        fields = {"header": header(self._call.raft, revision), "watch_id": self._request.watch_id} | fields
        document = Encoding({"result": message(**fields)}, end=b"\n")
        return [piece async for piece in document.pieces()] if document.is_large else [document.at_once()]


def _type_of(change: KeyChange) -> str:
    return "DELETE" if change.record is None else "PUT"
