"""Parts: replicated classes that other replicated classes hold as attributes."""

from raftkit_core.replicated.base import Replicated


class Part(Replicated):
    """A replicated class that others can hold as an attribute. It may be generic::

        class Stack[T](Part):
            items: deque[T]

            @command
            def push(self, item: T) -> None:
                self.items.append(item)

        class Editor(Replicated):
            undo: Stack[str]
            redo: Stack[str]

    Callers write ``await editor.undo.push("a")``. A command of the holder writes ``self.undo.push("a").result()``, and
    changes all its parts atomically. Each part has its own state and its own timer keys.

    A subclass such as ``class Names(Stack[str])`` can also be a node's state machine by itself.
    """

    __raftkit_part__ = True
