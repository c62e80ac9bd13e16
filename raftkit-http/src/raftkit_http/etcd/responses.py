"""Encodes results as etcd does: 64-bit integers are strings, and fields that are zero, false or empty are left out.

Clients depend on the omission. Patroni, for example, takes ``"TTL": "0"`` as proof that its lease is alive.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec
from aiohttp import web

from raftkit_core.types.keys import KeyRecord
from raftkit_http.api.deferred import Encoding
from raftkit_http.api.sending import response_of
from raftkit_http.protocol.schema import JSON_TYPE

if TYPE_CHECKING:
    from raftkit_core import Raft

Message = dict[str, Any]

ETCD_HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}


def message(**fields: Any) -> Message:
    """A JSON object with those of ``fields`` that are set."""
    return {name: str(value) if type(value) is int else value for name, value in fields.items() if value}


def key_value(record: KeyRecord | None) -> Message | None:
    if record is None:
        return None
    return message(
        key=record.key.encode(),
        create_revision=record.create_revision,
        mod_revision=record.revision,
        version=record.version,
        value=record.value,
        lease=record.lease,
    )


@lru_cache(maxsize=256)
def numeric_id(name: str | None) -> int:
    """The number that stands for a node id or a cluster id; 0 for None."""
    return 0 if name is None else int.from_bytes(hashlib.sha256(name.encode()).digest()[:8]) >> 1


def applied_revision(raft: Raft) -> int:
    return raft.metrics().value.applied_index or 0


def header(raft: Raft, revision: int | None = None) -> Message:
    """The header of a response. ``revision`` is by default the last log index that this node has applied."""
    metrics = raft.metrics().value
    return message(
        cluster_id=numeric_id(raft.cluster_id),
        member_id=numeric_id(raft.id),
        revision=metrics.applied_index if revision is None else revision,
        raft_term=metrics.current_term,
    )


def json_response(document: Message, status: int = 200) -> web.Response:
    return response_of(Encoding(document), status, ETCD_HEADERS | {"Content-Type": JSON_TYPE})


def stream_result(result: Message) -> bytes:
    """One document of a streamed response."""
    return msgspec.json.encode({"result": result}) + b"\n"
