"""At SIGTERM, shut nodes down first, so that leaders transfer their leadership, and then end the program.

By default Python ends the process at once. Programs that handle SIGTERM themselves, such as web servers, keep their own
handler.
"""

import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType

from raftkit_core.types.autopilot import LEAVE_SECONDS
from raftkit_core.util.loop_thread import close_all, do_other_threads_run

EXIT_STATUS = 128 + signal.SIGTERM
SIGTERM_LIMIT_SECONDS = 20.0
"""The process ends at the latest this long after SIGTERM, plus the time to leave if a node has ``join``."""
THREADS_SECONDS = 2.0
"""Seconds that other threads get to finish after the main thread has ended and all nodes are closed."""


class _Sigterm:
    """The SIGTERM handler of this process."""

    def __init__(self) -> None:
        self._ends: list[Callable[[], object] | None] = []
        self._is_received = False
        self._leave_seconds = 0.0
        self._process = os.getpid()
        """Id of the process that opened the nodes. A forked child runs none of them, so SIGTERM ends the child at
        once."""

    @contextmanager
    def handled_by(self, end: Callable[[], object] | None) -> Iterator[None]:
        """Make SIGTERM call ``end`` in the main thread while the ``with`` block runs. Several such blocks can be
        active, one for each node. If ``end`` is None in all of them, SIGTERM raises SystemExit in the main thread
        instead."""
        if self._process != os.getpid():  # a forked child opens a node of its own
            self._process = os.getpid()
            self._ends = []
            self._is_received = False
        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._handle)
        ends = self._ends
        ends.append(end)
        try:
            yield
        finally:
            ends.remove(end)
            if not self._ends:
                self._restore()

    def is_terminating(self) -> bool:
        """Whether this process has received SIGTERM."""
        return self._is_received and os.getpid() == self._process

    def allow_leaving(self) -> None:
        """Extend the limit after SIGTERM by the time that a voter may wait for a standby."""
        self._leave_seconds = LEAVE_SECONDS

    def exit_if_last(self) -> None:
        """Raise ``SystemExit``, unless another node still handles SIGTERM and may need time to shut down."""
        if not any(self._ends):
            sys.exit(EXIT_STATUS)

    def _handle(self, _number: int, _frame: FrameType | None) -> None:
        self._restore()  # a second SIGTERM ends the process at once
        if not self._ends or os.getpid() != self._process:
            signal.raise_signal(signal.SIGTERM)
        self._is_received = True
        _end_after(self._leave_seconds + SIGTERM_LIMIT_SECONDS)
        # The main thread has ended, and Python is waiting for the other threads.
        if not threading.main_thread().is_alive():
            self.main_thread_ended()
            return
        for end in list(self._ends):
            if end is not None:
                end()
        self.exit_if_last()

    def _restore(self) -> None:
        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) == self._handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def main_thread_ended(self) -> None:
        """Called when the main thread has ended. If SIGTERM was received and other threads still run, close all nodes
        and end the process, because Python might wait for those threads forever."""
        if self.is_terminating() and do_other_threads_run():
            close_all()
            _flush()
            if not _end_after(THREADS_SECONDS):
                threading.Event().wait(THREADS_SECONDS)
                _end()

    def end_process(self) -> None:
        """Let SIGTERM kill the process, so that service managers and shells see the usual exit status."""
        if self.is_terminating():
            close_all()
            _flush()
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()


def _end() -> None:
    signal.raise_signal(signal.SIGTERM)
    os._exit(EXIT_STATUS)  # reached only in the first process of a container (PID 1), which ignores the signal


def _end_after(seconds: float) -> bool:
    """Start a timer that ends the process after ``seconds``. Returns False if the timer cannot be started."""
    timer = threading.Timer(seconds, _end)
    timer.name = "raftkit-exit"
    timer.daemon = True
    try:
        timer.start()
    except RuntimeError:
        return False
    return True


_sigterm = _Sigterm()
with suppress(RuntimeError, AttributeError):  # the main thread has ended already, or this private function is gone
    threading._register_atexit(_sigterm.main_thread_ended)  # type: ignore[attr-defined]
atexit.register(_sigterm.end_process)

allow_leaving = _sigterm.allow_leaving
handled_by = _sigterm.handled_by
is_terminating = _sigterm.is_terminating
exit_if_last = _sigterm.exit_if_last
