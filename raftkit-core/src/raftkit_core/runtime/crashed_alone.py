"""Explains why the only member of a cluster refuses an edit that it would have taken after an orderly stop."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from raftkit_core.errors import LevelMismatch
from raftkit_core.state_machine.effects import EDITED_TYPES
from raftkit_core.types.membership import StoredMembership


@contextmanager
def explaining_a_crash(members: Callable[[], StoredMembership]) -> Iterator[None]:
    """At an orderly stop, such a node builds a snapshot and forgets its recorded types."""
    try:
        yield
    except LevelMismatch as error:
        if error.reason != EDITED_TYPES or len(members().membership.nodes) != 1:
            raise
        raise LevelMismatch(
            f"{error.message}; this edit needs an orderly stop, but the node was killed or has crashed",
            hint="install a release that keeps the earlier types and defaults, and changes data by a @migration; or"
            " start the earlier release once, and stop it",
        ) from error
