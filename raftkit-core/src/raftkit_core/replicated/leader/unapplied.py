"""The effects by which the leader's working copy is ahead of the committed state."""

import threading
from collections import deque
from typing import TypeAlias

from raftkit_core.errors import RaftError
from raftkit_core.replicated.indexing.upkeep import Moves
from raftkit_core.replicated.leader.effects import Assignment, Effect

PendingEffect: TypeAlias = tuple[bytes, Effect | Assignment, RaftError | None, list[Moves] | None]
"""An encoded effect, the same with the working copy's own values, its refusal with the method's traceback, and what it
does to the indexes."""


class Unapplied:
    """The effects of a working copy that the committed state has not applied yet. The leader applies them as they were
    made, so that it keeps each value once."""

    def __init__(self, lock: threading.Lock) -> None:
        self.lock = lock
        self.effects: deque[PendingEffect] = deque()
        self.kept = self.applied = 0
        """The numbers of effects so far."""

    def take(self, encoded: bytes) -> PendingEffect | None:
        """Return the effect that is about to be applied, if it is the next of these."""
        if self.effects[0][0] == encoded:
            return self.effects.popleft()
        self.effects.clear()  # another leader's effect has come between
        return None
