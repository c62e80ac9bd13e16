"""The data of a replicated class as it is shown, followed and corrected from outside the class."""

import msgspec

from raftkit_core.types.metrics import IndexStats


class AppliedEffect(msgspec.Struct, frozen=True, omit_defaults=True):
    """The changes of a command, as the log has them. An empty ``value`` ends a change feed that does not follow."""

    cluster: str
    revision: int
    value: bytes
    layout: bytes = b""
    """In the first effect from a node, the stored types, which have the defaults of omitted fields."""


class Summary(msgspec.Struct, frozen=True):
    """An attribute, a recipe, one of its queues, or the timers, at a glance."""

    name: str
    counts: dict[str, int | None]
    """The number of items of each kind, such as ``ready`` or ``keys``; None if they are not counted."""
    queue: str | None = None
    value: str | None = None
    """The start of a plain attribute's JSON."""


class PageRequest(msgspec.Struct, frozen=True):
    """Asks for the items of one ``kind`` in a :class:`Summary`."""

    name: str
    kind: str
    queue: str | None = None
    offset: int = 0


class StatePage(msgspec.Struct, frozen=True):
    """Items as readable fields, each of which may be cut. ``next_offset`` is None at the end."""

    rows: list[dict[str, str]]
    next_offset: int | None


class StateSizes(msgspec.Struct, frozen=True):
    """The number of items in each attribute; None for one that is not a collection."""

    attributes: dict[str, int | None]
    indexes: list[IndexStats] = []
    """Those that the class declares on the node that has answered."""
    index_examples: list[str] = []
    """For each index, a sentence with the keys of one duplicate, and one on an unindexed record."""
    summaries: list[Summary] = []
    migration: str | None = None
    """The migration that is running or has failed. There are no summaries or pages meanwhile."""
    page: StatePage | None = None


class StateValue(msgspec.Struct, frozen=True):
    """The value at a path as JSON text, or None if there is none. ``check`` is a checksum of its record."""

    json: str | None
    check: str
    depth: int = 0
    """The number of words of the path that lead to the record."""


class CorrectState(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag="correct_state"):
    """Sets the value at ``path``, or deletes it if ``json`` is None. ``check`` is that of its :class:`StateValue`."""

    path: list[str]
    json: str | None
    check: str
    record: bytes | None = None
    """That of a :class:`CorrectionPreview`. It is stored as it is; ``json`` then only tells a deletion."""

    @property
    def is_deletion(self) -> bool:
        return self.json is None


class PreviewCorrection(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="preview_correction"):
    """Asks the leader what a :class:`CorrectState` would store. It writes nothing."""

    path: list[str]
    json: str | None
    check: str
    saved: bytes | None = None
    """In place of ``json``, the stored form of the record in a backup, from which the value is taken."""
    layout: bytes = b""
    """The stored types of that backup."""


class CorrectionPreview(msgspec.Struct, frozen=True):
    """What a correction would store, after its validators have run."""

    json: str | None
    """The value at the path."""
    refreshed: str | None
    """The whole record as JSON, if its code has derived other fields again."""
    record: bytes | None
    """The whole record in its stored form; None if it is deleted."""


__all__ = [
    "CorrectState",
    "CorrectionPreview",
    "PreviewCorrection",
    "StatePage",
    "StateSizes",
    "StateValue",
    "Summary",
]
