"""Cleans up after a ``with`` statement whose ``__exit__`` was interrupted before it could do anything.

A signal handler can raise at the first instruction of ``__exit__``, which no ``try`` covers. But the statement looks
``__exit__`` up just before it calls ``__enter__``, and drops it when it ends. So this module returns a new callable for
each lookup, and keeps a weak reference to it. When the callable is destroyed, the statement has ended, and the cleanup
runs.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, cast
from weakref import ref

_looked_up: ContextVar[ref[partial[Any]] | None] = ContextVar("looked_up", default=None)


class _GuardedExit:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, manager: object, owner: type | None = None) -> Callable[..., Any]:
        if manager is None:
            return self._method
        bound = partial(self._method, manager)
        _looked_up.set(ref(bound))
        return bound


def guarded_exit[F: Callable[..., Any]](method: F) -> F:
    """Decorate ``__exit__`` or ``__aexit__`` so that :func:`guard` can detect the end of the ``with`` statement. The
    method must take the keyword argument ``use``, which receives the object that was passed to :func:`guard`."""
    return cast(F, _GuardedExit(method))


def guard(manager: object, use: object, ended: Callable[[], None]) -> object:
    """Arrange for ``ended`` to be called when the ``with`` statement of ``manager`` ends, even if ``__exit__`` is
    interrupted. Call this first in ``__enter__``. ``__exit__`` then receives ``use`` as a keyword argument.

    Returns a weak reference that the caller must keep: dropping it cancels the call of ``ended``. Without a ``with``
    statement, as in an ``ExitStack``, this function has no effect.
    """
    found = _looked_up.get()
    _looked_up.set(None)
    if found is None or (bound := found()) is None or bound.args[0] is not manager:
        return None
    bound.keywords["use"] = use
    watching = ref(bound, lambda _: ended())
    del bound  # a traceback that includes this frame would keep the object alive
    return watching
