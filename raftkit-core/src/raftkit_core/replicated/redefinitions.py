"""Warns if a class is edited and defined again while a node in this process runs it, as in a notebook."""

from __future__ import annotations

import inspect
import logging
from types import CodeType
from weakref import WeakKeyDictionary

from raftkit_core.replicated.methods import CallMaker
from raftkit_core.replicated.schema import Schema

log = logging.getLogger("raftkit")

running: WeakKeyDictionary[object, Schema] = WeakKeyDictionary()
"""For each open state machine, the latest definition of its class."""


def warn_if_running(schema: Schema) -> None:
    """Call this for each new class. It warns once for each edit."""
    if "<locals>" in schema.owner.__qualname__:
        return
    open_machines = [(machine, running.get(machine)) for ref in running.keyrefs() if (machine := ref()) is not None]
    outdated = [machine for machine, known in open_machines if known is not None and _is_edit(known, schema)]
    if outdated:
        running.update(dict.fromkeys(outdated, schema))
        log.warning(
            "%s has changed, but a node in this process still runs the code that it was opened with: shut it down, and"
            " open it again",
            schema.owner.__name__,
        )


def _is_edit(old: Schema, new: Schema) -> bool:
    names = {(each.owner.__module__, each.owner.__qualname__) for each in (old, new)}
    return len(names) == 1 and _behaviour(old) != _behaviour(new)


def _behaviour(schema: Schema) -> list[object]:
    """The attributes, constants and code, without line numbers and file names."""
    members = {name: each.function for name, each in schema.methods.items()}
    for owner in schema.classes:
        members |= {f"{owner.__name__}:{name}": each for name, each in vars(owner).items() if name[:2] != "__"}
    return [(name, _comparable(each)) for name, each in members.items()]


def _comparable(value: object) -> object:
    if isinstance(value, property):
        value = value.fget
    elif isinstance(value, CallMaker):
        value = value.function
    if inspect.isfunction(value) or isinstance(value, staticmethod | classmethod):
        function = inspect.unwrap(value)  # type: ignore[arg-type]
        value = getattr(function, "__code__", None), getattr(function, "__defaults__", None)
    if isinstance(value, CodeType):
        value = value.co_code, value.co_names, value.co_consts
    if isinstance(value, tuple):
        return list(map(_comparable, value))
    return value if isinstance(value, str | bytes | int | float | frozenset) else None
