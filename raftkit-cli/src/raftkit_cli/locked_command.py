"""A command that never outlives its lock, even if ``raftkit lock`` is killed or paused.

The command leads a process group. A watchdog process, which runs this file, reads lines ``GROUP DEADLINE`` from a pipe.
It ends the group when the deadline passes or the pipe closes. Deadlines are values of ``time.monotonic``. Windows has
neither group nor watchdog.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

LOOK_S = 0.02
KILLED_S = 5.0
STEP_S = 0.5
"""The watchdog gets a new deadline if it is at least so much later."""


class LockedCommand:
    """Starts ``command``, which may run until ``deadline``. Raises: OSError, ValueError."""

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str], output: int | None, deadline: float
    ) -> None:
        self._deadline = float("-inf")
        self._watchdog: subprocess.Popen[bytes] | None = None
        if os.name == "posix":
            self._watchdog = subprocess.Popen(
                [sys.executable, "-I", "-S", __file__],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
        try:
            # A session, because a mere group would be stopped when it reads from the terminal.
            self._process = subprocess.Popen(command, env=environment, stdout=output, start_new_session=True)
        except BaseException:
            self._end_watchdog()
            raise
        self.allow(deadline)

    @property
    def status(self) -> int | None:
        """The exit status; None while the command runs."""
        return self._process.poll()

    def allow(self, deadline: float) -> None:
        """Let the command run until ``deadline``."""
        if self._watchdog is not None and self._watchdog.stdin is not None and deadline >= self._deadline + STEP_S:
            self._deadline = deadline
            with suppress(BrokenPipeError):
                self._watchdog.stdin.write(f"{self._process.pid} {deadline}\n".encode())

    def close(self, deadline: float) -> None:
        """End the command and its children by ``deadline``, if it still runs."""
        try:
            if self.status is None:
                if self._watchdog is None:
                    self._process.kill()
                else:
                    _end_group(self._process.pid, deadline, self._process)
        finally:
            self._end_watchdog()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(KILLED_S)

    def _end_watchdog(self) -> None:
        if self._watchdog is not None:
            with self._watchdog:
                self._watchdog.kill()


def _end_group(group: int, deadline: float, child: subprocess.Popen[bytes] | None = None) -> None:
    """SIGTERM now; SIGKILL at ``deadline``, or at a second interruption."""
    try:
        _signal(group, signal.SIGTERM)
        while time.monotonic() < deadline - LOOK_S and _signal(group, 0):
            time.sleep(LOOK_S)
            if child is not None:
                child.poll()  # a zombie would count as a member
    finally:
        _signal(group, signal.SIGKILL)


def _signal(group: int, number: int) -> bool:
    """Return whether a process got it."""
    try:
        os.killpg(group, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def _watch() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a service manager sends it to every process
    with open(0, "rb", buffering=0) as pipe:
        last = line = pipe.readline()
        while line:
            last = line
            left = max(float(line.split()[1]) - time.monotonic(), 0)
            line = pipe.readline() if select.select([pipe], [], [], left)[0] else b""
    if last:
        group, deadline = last.split()
        _end_group(int(group), float(deadline))


if __name__ == "__main__":
    _watch()
