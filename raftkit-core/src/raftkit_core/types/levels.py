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
    """A state machine's feature version and its command and state types, saved with a node's data so that a later start
    can detect incompatible code. ``places`` maps the path of each field to its type."""

    level: int
    places: dict[str, str]


__all__ = ["CodeLevels", "StoredLevel"]
