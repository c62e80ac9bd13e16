"""Feature levels of state machines (numbered versions of their commands and state), as nodes report them to peers and
save them with their data."""

from __future__ import annotations

import msgspec


class CodeLevels(msgspec.Struct, frozen=True, array_like=True):
    """The feature levels (numbered versions of commands and state) of one state machine, as a node reports them when it
    connects to a peer.

    ``reached`` is the cluster's level, as far as the node knows. ``known`` maps each level that the node's code
    supports to a hash of that level's types. ``is_held`` is True if the operator keeps the level low, so that a
    downgrade stays possible. ``is_proven`` is True if this code has already worked with a quorum; a node whose code
    differs from proven code must stop.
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
    """The feature version of a state machine, and the types of the code that last used the stored data. ``places`` maps
    field paths to their types. It is saved to detect incompatible code at a later start."""

    level: int
    places: dict[str, str]


__all__ = ["CodeLevels", "StoredLevel"]
