"""Results of writes and watched queries, as applications get them."""

from typing import Any

import msgspec

from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import Membership


class ClientWriteResponse[T = Any](msgspec.Struct, frozen=True, eq=False, gc=False):
    """Result of a write: log id, the machine's result, and the new membership if the write changed it."""

    log_id: LogId
    data: T
    membership: Membership | None = None


class QueryAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """One result of a watched query. It reflects every change up to the log index ``revision``."""

    revision: int
    result: Any = None


__all__ = ["ClientWriteResponse", "QueryAnswer"]
