"""Refuses data that an earlier release has stored without a type that the class declares; see ``Schema.untyped``."""

from raftkit_core.errors import LevelMismatch
from raftkit_core.replicated.schema import Schema


def untyped_data(schema: Schema, name: str) -> LevelMismatch:
    """Return the error for the attribute or command ``name``."""
    return LevelMismatch(
        f"{schema.name}: {name} was stored without the type that {schema.owner.__name__} gives a type parameter,"
        " as releases up to 0.1.24 did, and its values would change",
        hint=f"write {' and '.join(schema.untyped_spellings)}, under which the data opens unchanged; for typed values,"
        " add an attribute and move them there; nothing was changed",
    )
