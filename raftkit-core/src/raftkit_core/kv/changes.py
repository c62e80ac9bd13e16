"""The changes of one applied batch, for key watches."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from raftkit_core.kv.codec import KvCodec
from raftkit_core.types.entry import Entries, decode_envelope
from raftkit_core.types.kv import KvCommand, Transaction

_CODEC = KvCodec()


class KvPart(msgspec.Struct, eq=False):
    """Commands and results of one applied batch."""

    last: int
    entries: Entries
    results: Sequence[Any]
    size_bytes: int
    changes: int
    """Number of results; each command of a transaction counts as one."""

    def commands(self) -> list[KvCommand | Transaction]:
        """Decode the commands."""
        return _CODEC.decode_commands([decode_envelope(each).body for each in self.entries.payloads])
