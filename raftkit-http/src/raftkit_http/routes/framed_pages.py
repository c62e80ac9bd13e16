"""Answers ranges and lists in a ``reads`` frame, if they are small and their keys are in memory."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from raftkit_core.node.server_access import MemoryReads, memory_reads_of
from raftkit_core.services.classes.short_queries import NeedsRead
from raftkit_core.types.decoding import DECODE_ERRORS
from raftkit_core.types.keys import KeyRecord, Range, RangeResult
from raftkit_core.types.kv import KeyValue, ListKeys
from raftkit_http.api.deferred import size_of_all
from raftkit_http.api.middleware import Call
from raftkit_http.api.result_size import most_result_bytes
from raftkit_http.protocol.pages import Listed, ListPage, is_plain
from raftkit_http.protocol.results import accepts_msgpack
from raftkit_http.protocol.schema import FRAMED_RESULT_BYTES, MAX_LIST_BYTES, MAX_LIST_KEYS
from raftkit_http.routes import rights

_decode = msgspec.msgpack.Decoder(Range | ListPage).decode
_encode = msgspec.msgpack.Encoder().encode


class Pages:
    """The pages of one frame. Without keys in memory, it declines all."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._reads = memory_reads_of(call.raft)
        self.now = call.now if self._reads is None else self._reads.now

    async def answer(self, body: bytes) -> RangeResult | Listed:
        """Raises: NeedsRead, also for an invalid page, which the POST explains; AccessDenied; Diverged; Fatal."""
        try:
            query = _decode(body)
        except DECODE_ERRORS:
            raise NeedsRead from None
        if self._reads is None:
            raise NeedsRead
        return self._range(self._reads, query) if isinstance(query, Range) else self._list(self._reads, query)

    @staticmethod
    def fields_of(result: RangeResult | Listed) -> dict[str, Any]:
        return {"result_b64": _encode(result)}

    def _range(self, reads: MemoryReads, query: Range) -> RangeResult:
        call = self._call
        if not is_plain(query):
            raise NeedsRead
        rights.require_query(call, query)
        if not call.can_reserve(min(most_result_bytes(query, call.raft.config), MAX_LIST_BYTES)):
            raise NeedsRead
        too_many = MAX_LIST_KEYS + 1
        found = reads.range(replace(query, limit=min(query.limit or too_many, too_many)))
        if not _is_small(found.records):
            raise NeedsRead
        return found

    def _list(self, reads: MemoryReads, page: ListPage) -> Listed:
        call = self._call
        if not call.can_reserve(MAX_LIST_BYTES):
            raise NeedsRead
        revision = call.raft.metrics().value.applied_index or 0
        found: list[KeyValue] = []
        for part in rights.visible_lists(call, ListKeys(page.prefix, page.limit, page.after)):
            if len(found) < page.limit:
                found += reads.items(replace(part, limit=page.limit - len(found)))
        if not _is_small(found):
            raise NeedsRead
        return Listed(found, len(found) >= page.limit, revision, call.raft.cluster_id or "")


def fits_frame(call: Call, found: Sequence[KeyValue | KeyRecord]) -> bool | msgspec.UnsetType:
    """The field of a POST's response that tells raftkit's client to ask for further such pages in frames."""
    if accepts_msgpack(call.request.headers) and memory_reads_of(call.raft) is not None and _is_small(found):
        return True
    return msgspec.UNSET


def _is_small(found: Sequence[KeyValue | KeyRecord]) -> bool:
    return len(found) <= MAX_LIST_KEYS and size_of_all(found) <= FRAMED_RESULT_BYTES
