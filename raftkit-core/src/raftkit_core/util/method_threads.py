"""The threads and the context in which an application's methods run."""

import decimal
import sys
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextvars import Context, copy_context
from threading import Lock, Thread
from types import FrameType

SWITCH_SECONDS = 0.0005
"""Beside a busy thread, the event loop waits this long after each system call. Python's default is 5 ms."""

_switching = Lock()
_former_intervals: list[float] = []


class MethodThread[T](Future[T]):
    """The result of ``run``, which begins at once in a thread that does not keep the process alive."""

    def __init__(self, run: Callable[[], T], name: str) -> None:
        super().__init__()
        self._thread = Thread(target=copy_context().run, args=(self._work, run), name=name, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # the system has no thread left, or the interpreter is ending
            self._work(run)

    def _work(self, run: Callable[[], T]) -> None:
        try:
            self.set_result(run())
        except BaseException as error:
            self.set_exception(error)

    def block(self, now: Callable[[], float], until: float) -> None:
        """Wait for the result until a time on the node's clock. Virtual time stands still meanwhile, so simulations
        stay deterministic."""
        while not wait([self], 0.005).done and now() < until:
            pass

    def frame(self) -> FrameType | None:
        """The frame that is running; None after the end."""
        return None if self.done() else sys._current_frames().get(self._thread.ident or 0)


def with_short_turns[T](run: Callable[[], T]) -> T:
    """Call ``run``. The process's switch interval is short until the last such call has ended."""
    with _switching:
        _former_intervals.append(sys.getswitchinterval())
        if _former_intervals[-1] > SWITCH_SECONDS and len(_former_intervals) == 1:
            sys.setswitchinterval(SWITCH_SECONDS)
    try:
        return run()
    finally:
        with _switching:
            former = _former_intervals.pop()
            is_ours = round(sys.getswitchinterval(), 5) == SWITCH_SECONDS  # the host may have set its own meanwhile
            if is_ours and not _former_intervals:
                sys.setswitchinterval(former + 1e-7)  # Python cuts it to whole microseconds


def without_variables(context: Context) -> Context:
    """Return a context that has only the settings of ``decimal`` from ``context``. Programs make those at their start,
    and do not think of them as a context variable."""
    bare = Context()
    bare.run(decimal.setcontext, context.copy().run(decimal.getcontext))
    return bare


def for_one_call(context: Context) -> Context:
    """Return a copy of ``context`` with settings of ``decimal`` of its own. Programs change those in place."""
    own = context.copy()
    own.run(decimal.setcontext, own.run(decimal.getcontext).copy())
    return own
