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
    """The commands and results of one applied batch of log entries, kept so that key watches can create events from
    them."""

    last: int
    entries: Entries
    results: Sequence[Any]
    size_bytes: int
    changes: int
    """Size of the batch as counted against the limit of the watch buffer: one for each command, including each command
    of a successful transaction."""

    def commands(self) -> list[KvCommand | Transaction]:
        """Decode the commands."""
        return _CODEC.decode_commands([decode_envelope(each).body for each in self.entries.payloads])
