"""Stops the node when one of the runtime's own callbacks fails.

The event loop would only log the error. The callback's work would stay half done, and a stream or the log writer would
wait for ever in a node that looks healthy.
"""

from collections.abc import Callable
from functools import wraps
from typing import Protocol


class _Part(Protocol):
    @property
    def _fail(self) -> Callable[[BaseException], None]:
        """Stops the node."""


def fatal_on_error[Part: _Part, *Arguments](
    method: Callable[[Part, *Arguments], None],
) -> Callable[[Part, *Arguments], None]:
    """Mark a method that a timer, a future or a reply calls. Its error goes to ``self._fail``."""

    @wraps(method)
    def guarded(self: Part, /, *arguments: *Arguments) -> None:
        try:
            method(self, *arguments)
        except Exception as error:
            self._fail(error)

    return guarded
