"""The data of a replicated class as it is shown, followed and corrected from outside the class."""

from __future__ import annotations

import msgspec


class AppliedEffect(msgspec.Struct, frozen=True):
    """The changes of a command, as the log has them. An empty ``value`` ends a feed that does not follow."""

    cluster: str
    revision: int
    value: bytes


class StateSizes(msgspec.Struct, frozen=True):
    """The number of items in each attribute; None for one that is no collection."""

    attributes: dict[str, int | None]


class StateValue(msgspec.Struct, frozen=True):
    """The value at a path as JSON text, or None if there is none. ``check`` is a checksum of its record."""

    json: str | None
    check: str


class CorrectState(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="correct_state"):
    """Sets the value at ``path``, or deletes it if ``json`` is None. ``check`` is that of its :class:`StateValue`."""

    path: list[str]
    json: str | None
    check: str

    @property
    def is_deletion(self) -> bool:
        return self.json is None


__all__ = ["AppliedEffect", "CorrectState", "StateSizes", "StateValue"]
