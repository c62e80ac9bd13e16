"""Feature levels of state machines (versions of their commands and state), as sent by nodes and saved in stores."""

from __future__ import annotations

import msgspec


class CodeLevels(msgspec.Struct, frozen=True, array_like=True):
    """The feature levels of one state machine, as a node reports them in its hello message.

    ``reached`` is the cluster's level, as far as the node knows. ``known`` maps each level that the node's code
    supports to its schema fingerprint. ``is_held`` is True if the operator keeps the level low, so that a downgrade
    stays possible. ``is_proven`` is True if this code has already worked with a quorum; a node whose code differs from
    proven code must stop.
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
    """The feature level and schema of the code that last used the store. ``places`` maps field paths to their types."""

    level: int
    places: dict[str, str]


__all__ = ["CodeLevels", "StoredLevel"]
