"""Feature levels of state machines (numbered versions of their commands and state), as nodes report them to peers and
save them with their data."""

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
    detailed: dict[int, str] = {}
    """As ``known``, for the schemas of ``Levels.with_annotated_types``."""
    stored_types: tuple[int, int] = (0, 0)
    """The number of paths in the stored types and their hash, if the code can run commands on the leader only."""
    values: dict[int, int] = {}
    """The checksum of each initial value and default of a replicated class, by the checksum of its name."""
    source: int = 0
    """The hash of that class's source; 0 if it is unknown."""
    python: str = ""
    """The minor version of Python, if every node runs the application's commands."""

    def agrees_with(self, other: CodeLevels, level: int) -> bool:
        """Whether both define ``level`` alike."""
        return self.detailed.get(level) == other.detailed.get(level)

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
    layout: bytes = b""
    """For a replicated class from level 5 of the system machine on, what edited code needs to check the log."""


__all__ = ["CodeLevels", "StoredLevel"]
