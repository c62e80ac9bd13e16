"""Runs a child command, and ends it before its lock can expire.

A separate supervisor process (:mod:`raftkit_cli.locks.supervisor`) enforces the deadline, except on Windows.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from raftkit_cli.locks import supervisor
from raftkit_cli.locks.supervisor import HAS_PROC, KILLED_S, descendants, send

DEADLINE_STEP_S = 0.05
"""A new deadline is sent to the supervisor process only if it is at least this many seconds later than the previous
one."""


class LockedCommand:
    """Runs ``command`` until ``deadline`` at the latest, which is a value of ``time.monotonic``.

    The command gets SIGTERM ``margin`` seconds before the deadline, and SIGKILL at the deadline.

    Raises: OSError, ValueError.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        output: int | None,
        deadline: float,
        margin: float = 0.0,
        *,
        waits_for_all: bool = True,
    ) -> None:
        self.deadline = deadline
        self._reports = b""
        self._channel: socket.socket | None = None
        if os.name != "posix":
            self._process = subprocess.Popen(command, env=environment, stdout=output)
            return
        self._channel, theirs = socket.socketpair()
        self._channel.setblocking(False)
        with theirs:
            theirs.set_inheritable(True)
            settings = map(str, (theirs.fileno(), deadline, margin, int(waits_for_all)))
            try:
                self._process = subprocess.Popen(
                    [sys.executable, "-I", "-S", supervisor.__file__, *settings, *command],
                    env=environment,
                    stdout=output,
                    # Pass on the open files that raftkit inherited from its caller. This leaks none of raftkit's own
                    # files, because Python opens them as non-inheritable.
                    close_fds=False,
                    start_new_session=not (HAS_PROC and _has_terminal()),
                )
            except BaseException:
                self._channel.close()
                raise

    @property
    def is_running(self) -> bool:
        """Whether the command or one of its descendants runs."""
        if self._channel is None and time.monotonic() >= self.deadline - DEADLINE_STEP_S:
            self._process.kill()
        return self._process.poll() is None

    @property
    def status(self) -> int | None:
        """The exit status of the command itself; None while it runs. Raises: OSError if it could not be started."""
        own = self._process.poll()
        if (number := self._reported(b"failed")) is not None:
            raise OSError(number, os.strerror(number))
        status = self._reported(b"exited")
        return own if status is None else status

    @property
    def was_ended(self) -> bool:
        """Whether the command was sent SIGTERM because its deadline was near."""
        return self._reported(b"ending") is not None

    def pids(self) -> list[int]:
        """The pids of the descendants that still run. Empty on systems without /proc."""
        return list(descendants(self._process.pid))

    def allow(self, deadline: float) -> None:
        """Let the command run until ``deadline``."""
        if deadline >= self.deadline + DEADLINE_STEP_S:
            self.deadline = deadline
            self._send_message("deadline", deadline)

    def forward(self, number: int) -> None:
        """Forward the signal ``number`` to the command."""
        self._send_message("signal", int(number))

    def close(self, deadline: float) -> None:
        """End the command and its descendants by ``deadline``, if they still run. Blocks."""
        if self._channel is None:
            self._process.kill()
        self._send_message("deadline", deadline)
        self._send_message("end", 0)
        try:
            self._process.wait(max(deadline - time.monotonic(), 0) + 2 * KILLED_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        pid = self._reported(b"started")
        if sys.platform != "win32" and pid is not None and self._process.returncode:
            # The supervisor was killed, so it cannot clean up.
            alive = [pid, *descendants(pid)] if self._reported(b"exited") is None else []
            for each in (*alive, -pid):
                send(each, signal.SIGKILL)
        if self._channel is not None:
            self._channel.close()

    def _send_message(self, word: str, value: float) -> None:
        if self._channel is not None:
            with suppress(OSError):  # the supervisor process has ended, so nothing needs the message
                self._channel.send(f"{word} {value}\n".encode())

    def _reported(self, word: bytes) -> int | None:
        if self._channel is not None:
            with suppress(OSError):  # the supervisor process has sent nothing new
                self._reports += self._channel.recv(4096)
        words = self._reports.split()
        return int(words[words.index(word) + 1]) if word in words else None


def _has_terminal() -> bool:
    if sys.platform == "win32":
        return False
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True
