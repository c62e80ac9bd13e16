"""What a method of a replicated class can ask about the running call, and how it schedules later commands."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Collection, Hashable
from dataclasses import dataclass
from math import ceil
from typing import Any, Never, Self, cast

from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.calls import Scheduled
from raftkit_core.replicated.wrong_types import check_delay, misfit_of

MAX_DELAY_MS = 100 * 365 * 86_400_000

NEWER_NAMES = ("after", "cancel_timer", "timer_due_ms", "new_id")
"""The names that raftkit added after its first release with replicated classes. A class may use them for itself."""


class Context:
    """The members that every replicated class inherits for use in its methods."""

    def __init_subclass__(cls, **more: Any) -> None:
        super().__init_subclass__(**more)
        yield_names(cls)

    @property
    def log_index(self) -> int:
        """The log index of the running command. It grows with every command."""
        return int(_machine_of(self).log_index)

    @property
    def time_ms(self) -> int:
        """The cluster time in milliseconds. It is the same on every node and never decreases, but it is not wall-clock
        time. A command sees the time of its log entry. A query sees a time that is at most 100 ms old; a ``stale`` one
        sees the time of the last applied entry."""
        machine = _machine_of(self)
        machine.has_read_time = True
        return int(machine.time_ms)

    @property
    def cluster_level(self) -> int:
        """The cluster's feature level during the running command: the version of this class that all nodes currently
        follow. If a release changes what a command does, the command must check this level, so that old and new nodes
        compute the same state."""
        return int(_machine_of(self).cluster_level)

    def new_id(self) -> int:
        """Return a number that is greater than all that earlier calls returned, also within one command. Only commands
        may call this."""
        return int(_machine_of(self).new_id())

    def after(self, *unnamed: Never, seconds: float = 0, ms: float = 0, key: Hashable = None) -> Self:
        """Schedule a command of this object: ``self.after(seconds=30, key=job).retry(job)``. Only commands may call
        this.

        The command runs once, when the delay has passed in cluster time. ``key`` names the timer for
        :meth:`cancel_timer`, and the timer replaces an earlier one with that key.

        Raises: CommandRejected beyond a limit, or while the cluster has members of release 0.1.13 or older; TypeError.
        """
        check_delay("after", unnamed, seconds, ms)
        delay_ms = round(seconds * 1000 + ms, 6)
        if not delay_ms <= MAX_DELAY_MS:  # also true for NaN
            raise CommandRejected(f"a timer cannot wait for {delay_ms} ms, MAX_DELAY_MS is {MAX_DELAY_MS} (100 years)")
        delay = _Delay(_machine_of(self), ceil(max(delay_ms, 1)), _scoped(self, key))
        return cast(Self, _Later(delay, _prefix_of(self)))

    def cancel_timer(self, key: Hashable) -> bool:
        """Cancel the timer that was scheduled with ``key``; return whether there was one. Only commands may call
        this."""
        return bool(_machine_of(self).cancel_timer(_scoped(self, key)))

    def timer_due_ms(self, key: Hashable) -> int | None:
        """Return the cluster time at which the timer with ``key`` is due; None if there is no such timer."""
        due_ms: int | None = _machine_of(self).timer_due_ms(_scoped(self, key))
        return due_ms


def yield_names(cls: type) -> None:
    """Let the attributes and methods of ``cls`` and of its other base classes win over the newer names of
    :class:`Context`."""
    others = [part for part in cls.__mro__ if part is not Context]
    for name in NEWER_NAMES:
        if inspect.getattr_static(cls, name) is not vars(Context)[name]:
            continue
        if definers := [part for part in others if name in vars(part)]:
            setattr(cls, name, vars(definers[0])[name])
        elif any(name in _annotated_names(part) for part in others):
            setattr(cls, name, inspect.Parameter.empty)  # an attribute without a first value


def _annotated_names(cls: type) -> Collection[str]:
    if sys.version_info >= (3, 14):
        import annotationlib

        # Other formats would evaluate and cache the annotations, while a method may still hide the name of a type.
        return annotationlib.get_annotations(cls, format=annotationlib.Format.STRING)
    return inspect.get_annotations(cls)


def _machine_of(instance: Context) -> Any:
    return vars(instance)["_raftkit"].machine


def _prefix_of(instance: Context) -> str:
    """The text that precedes the names of the methods of ``instance``, if it is a part of another object."""
    return getattr(vars(instance)["_raftkit"], "prefix", "")


def _scoped(instance: Context, key: Hashable) -> tuple[str, Hashable] | None:
    return None if key is None else (_prefix_of(instance), key)


@dataclass(slots=True)
class _Delay:
    """The arguments of one call of ``after(…)``, and whether a command was called on its result."""

    machine: Any
    ms: int
    key: tuple[str, Hashable] | None
    is_used: bool = False


class _Later:
    """The result of ``after(…)``: calling one of its commands schedules that command."""

    __slots__ = ("__path", "_raftkit")

    def __init__(self, delay: _Delay, path: str) -> None:
        self._raftkit, self.__path = delay, path

    def __getattr__(self, name: str) -> _Later:
        return _Later(self._raftkit, f"{self.__path}{name}.")

    def __call__(self, /, *args: Any, **kwargs: Any) -> Scheduled[Any]:
        delay = self._raftkit
        delay.is_used = True
        name, schema = self.__path.removesuffix("."), delay.machine.schema
        if name not in schema.commands:
            raise TypeError(f"{schema.owner.__name__}.{name} is not marked @command, so it cannot be scheduled")
        call = schema.commands[name].call(args, kwargs)
        try:
            delay.machine.schedule(name, call, delay.ms, delay.key)
        except TypeError:
            if (misfit := misfit_of(schema.commands[name], call)) is None:
                raise
            raise TypeError(misfit) from None
        return Scheduled(name)


def is_unused(later: _Later) -> bool:
    """Whether no command was called on ``later``, a result of ``after(…)``."""
    return not later._raftkit.is_used
