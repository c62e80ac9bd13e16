"""Finds what a rehearsed method began and did not finish: a call without ``.result()``, or ``after(…)`` alone."""

import sys
from collections.abc import Iterator
from types import FrameType, NoneType
from typing import Any, get_args

from raftkit_core.replicated import attributes, methods
from raftkit_core.replicated.context import Context, is_unused
from raftkit_core.replicated.running.inner_calls import Done
from raftkit_core.replicated.running.statements import is_statement
from raftkit_core.replicated.schema import Method


class LooseEnds:
    """Collects the inner calls and the delays of one run of a command or query."""

    def __init__(self) -> None:
        self._calls: list[tuple[Done[Any], str, int]] = []
        self._delays: list[tuple[Any, str, int]] = []

    def note_call(self, method: Method, done: Done[Any]) -> None:
        """Note an inner call whose result matters. For a command, that is one whose result may be tested for None.

        A call that is a statement by itself is there for its effect or its exception, so its result does not matter.
        """
        if not method.marked.is_query and NoneType not in get_args(method.result_type):
            return
        frame = sys._getframe(2)
        while frame.f_back is not None and frame.f_globals.get("__name__") in (attributes.__name__, methods.__name__):
            frame = frame.f_back
        if not is_statement():
            self._calls.append((done, method.name, frame.f_lineno))

    def note_return(self, frame: FrameType, result: Any) -> None:
        """Note the result of a function, if that function is ``after``, ``every`` or ``at``."""
        code = frame.f_code
        is_delay = code in (Context.after.__code__, Context.every.__code__, Context.at.__code__)
        if is_delay and result is not None and frame.f_back is not None:
            self._delays.append((result, code.co_name, frame.f_back.f_lineno))

    def mistakes(self) -> Iterator[str]:
        for done, name, line in self._calls:
            if not done.is_read:
                yield f"never reads the result of {name}() (line {line}): add .result()"
        for later, name, line in self._delays:
            if is_unused(later):
                yield f"schedules nothing with {name}() (line {line}): call a command on it, as in {name}(…).retry(job)"
