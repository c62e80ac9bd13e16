"""Proposes the commands of the gateway."""

from contextlib import suppress
from typing import Any

from raftkit_core.errors import RaftError
from raftkit_http.api.middleware import Call
from raftkit_http.routes.write import measured, require_kv


async def write(call: Call, command: Any) -> Any:
    """Write ``command`` and return its result. Raises: as ``Raft.write``.

    An etcd member responds only after it has applied a write itself. So a client's next serializable read includes the
    write, and its next watch begins after it. A follower waits here to give the same guarantee.
    """
    require_kv(call.raft)
    written = await call.write(lambda: measured(call, command))
    with suppress(RaftError):  # the write is committed, whatever happens to this node
        await call.raft.wait(call.remaining).applied_index_at_least(written.log_id.index)
    return written.data
