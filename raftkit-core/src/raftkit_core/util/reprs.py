"""A ``repr`` that never raises. Debuggers and error trackers also ask objects whose constructor has not ended.

That of a client or node ends with its ``id``, as Python's own does: caches make their keys of the arguments' ``repr``.
"""

from collections.abc import Callable
from functools import wraps


def safe_repr[T](method: Callable[[T], str]) -> Callable[[T], str]:
    @wraps(method)
    def shown(self: T) -> str:
        try:
            return method(self)
        except AttributeError, RuntimeError:
            return object.__repr__(self)

    return shown
