"""The engine's output queue: handlers add commands to it instead of doing IO, and the runtime takes them.

Commands leave in the order they were added. ``queue`` is always the same list object, so the runtime may keep a
reference to it.
"""

from collections.abc import Callable

from raftkit_core.engine.commands import Command


class EngineOutput:
    """Commands in the order to run them."""

    __slots__ = ("push", "queue")

    def __init__(self) -> None:
        self.queue: list[Command] = []
        self.push: Callable[[Command], None] = self.queue.append
        """Add a command. This is the list's own method, for speed."""

    def take(self) -> list[Command]:
        """Return and remove all queued commands."""
        queue = self.queue
        if not queue:
            return []
        taken = queue.copy()
        queue.clear()
        return taken
