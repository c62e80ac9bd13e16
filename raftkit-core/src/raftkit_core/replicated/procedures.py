"""``@procedure``: a method that runs in the caller's process and makes several calls."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Iterator
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from raftkit_core.errors import ConfigError
from raftkit_core.replicated.calls import Call, CallSender, CompositeCall
from raftkit_core.replicated.encoding.annotations import class_of
from raftkit_core.replicated.schema import Schema
from raftkit_core.util.spans import traced

S = TypeVar("S")
P = ParamSpec("P")
R = TypeVar("R")

_MARK = "__raftkit_procedure__"


def procedure(method: Callable[Concatenate[S, P], Coroutine[Any, Any, R]]) -> Callable[Concatenate[S, P], Call[R]]:
    """Mark an ``async`` method that runs in the caller's process, such as one that waits and then sends a command.

    Callers use it like a command: they await it, or call ``.result()`` without an event loop. So that both work, the
    method may await only calls of replicated objects. It cannot read the state, and it is not atomic.
    """
    if not inspect.iscoroutinefunction(method):
        raise ConfigError(f"{method!r} is not an async method", hint="write @procedure directly above its async def")

    @wraps(method)
    def begin(instance: S, /, *args: P.args, **kwargs: P.kwargs) -> Call[R]:
        sender = vars(instance)["_raftkit"]
        name = getattr(sender, "prefix", "") + method.__name__
        sender = getattr(sender, "root", sender)
        if not isinstance(sender, CallSender):
            raise TypeError(f"{method.__name__}() runs in the caller's process, so no command or query can call it")
        return _Procedure(sender, name, partial(method, instance, *args, **kwargs))

    vars(begin)[_MARK] = True
    return begin


def procedures_of(schema: Schema) -> Iterator[str]:
    """Yield the names of the public procedures of a replicated class and of its parts, such as ``jobs.take``."""
    for name in dir(schema.owner):
        member = inspect.getattr_static(schema.owner, name, None)
        if inspect.isfunction(member) and _MARK in vars(member) and not name.startswith("_"):
            yield name
    for name, annotation in schema.parts.items():
        yield from (f"{name}.{each}" for each in procedures_of(class_of(annotation).__raftkit__))


@traced(_run=lambda call: call._method.name)
class _Procedure(CompositeCall[R]):
    def __init__(self, sender: CallSender, name: str, run: Callable[[], Coroutine[Any, Any, R]]) -> None:
        super().__init__(sender, _Named(name), None)  # type: ignore[arg-type]  # only its own calls are sent
        self._body = run

    async def _run(self) -> R:
        return await self._body()


class _Named:
    """Stands in for a ``Method`` in the messages of a ``Call``."""

    def __init__(self, name: str) -> None:
        self.name = name
