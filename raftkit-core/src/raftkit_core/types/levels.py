"""Feature levels of state machines (versions of their commands and state), as sent by nodes and saved in stores."""

from __future__ import annotations

import msgspec


class CodeLevels(msgspec.Struct, frozen=True, array_like=True):
    """The levels of one machine in a node's hello. ``reached`` is the cluster's level, as far as the node knows.

    ``known`` has a fingerprint for each level that the node's code supports. ``is_held``: the operator keeps the level
    low, so that a downgrade stays possible. ``is_proven``: a quorum has worked with this code; if another node's code
    differs, that one must stop.
    """

    reached: int
    known: dict[int, str]
    is_held: bool = False
    is_proven: bool = False

    @property
    def oldest(self) -> int:
        return min(self.known, default=1)

    @property
    def newest(self) -> int:
        return max(self.known, default=1)


class StoredLevel(msgspec.Struct, frozen=True, array_like=True):
    """A feature level and its schema (by field path, in ``places``), from the code that last used the store."""

    level: int
    places: dict[str, str]


__all__ = ["CodeLevels", "StoredLevel"]
