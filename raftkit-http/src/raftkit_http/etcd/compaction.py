"""``/v3/kv/compaction``, and the revisions that etcd's clients may still ask for.

A node drops old changes by itself, so a compaction has nothing to free. It only makes this node's gateway refuse
earlier revisions, as etcd does. It writes nothing to the log, and does not affect the native API.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from aiohttp import web

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import Compacted
from raftkit_http.api.middleware import Call
from raftkit_http.etcd.failures import Code, EtcdError
from raftkit_http.etcd.requests import CompactionRequest, read_request
from raftkit_http.etcd.responses import applied_revision, header, json_response, message
from raftkit_http.routes import rights
from raftkit_http.routes.kv import confirm_position
from raftkit_http.routes.write import require_kv

if TYPE_CHECKING:
    from raftkit_core import Raft

_compacted: WeakKeyDictionary[Raft, int] = WeakKeyDictionary()
"""The revision of each running node's last compaction."""


async def post_compaction(call: Call) -> web.Response:
    require_kv(call.raft)
    rights.require_unrestricted(call, "compaction, which affects all programs")
    revision = (await read_request(call, CompactionRequest)).revision
    await confirm_position(call, ReadPolicy.READ_INDEX)
    require_uncompacted(call, revision - 1)
    require_applied(call, revision)
    _compacted[call.raft] = revision
    return json_response(message(header=header(call.raft)))


def require_uncompacted(call: Call, revision: int) -> None:
    """Raises: Compacted if ``revision`` is before the last compaction."""
    if revision < (oldest := _compacted.get(call.raft, -1)):
        raise Compacted(f"revision {revision} is before the compaction at revision {oldest}", oldest=oldest)


def require_applied(call: Call, revision: int) -> None:
    """Raises: EtcdError if this node has not reached ``revision``."""
    if revision > applied_revision(call.raft):
        raise EtcdError(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
