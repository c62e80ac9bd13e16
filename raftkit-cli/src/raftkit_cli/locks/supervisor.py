"""The parent process of a command under ``raftkit lock``. It ends the command before the lock can expire.

It is a separate script that does not import raftkit, so that it works even if raftkit is killed or paused. It exits
when the command and, if requested, all its descendants have ended.

Its arguments are, in order:

- the file descriptor of a socket to raftkit;
- the first deadline, a value of ``time.monotonic``, at which SIGKILL is sent;
- the margin: SIGTERM is sent this many seconds before the deadline, or as soon as the socket closes;
- 1 to wait for descendants, else 0;
- the command.

From the socket it reads the lines ``deadline TIME``, ``signal NUMBER`` and ``end 0``. It writes ``started PID`` or
``failed ERRNO``, ``ending 0`` when it ends the command, and ``exited STATUS``.

On Linux it adopts orphans and finds descendants in /proc. Elsewhere it knows only the command's process group.
"""

import ctypes
import errno
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING

REAP_POLL_S = 0.02
KILLED_S = 5.0
ECHO_S = 0.5
"""Seconds within which a signal counts as a duplicate. A signal to the whole process group, such as Ctrl-C, reaches the
supervisor directly, and then again through raftkit. The duplicate is not forwarded to that group."""
PR_SET_CHILD_SUBREAPER = 36
FORWARDED = ("SIGTERM", "SIGINT", "SIGQUIT", "SIGHUP", "SIGUSR1", "SIGUSR2", "SIGALRM", "SIGWINCH")
FOR_ALL = FORWARDED[:3]
"""These signals are forwarded to all descendants. The other signals often mean "reload", so only the command itself
gets them."""
HAS_PROC = sys.platform == "linux" and os.path.exists("/proc/self/stat")


def descendants(root: int) -> dict[int, int]:
    """The process group of each descendant of ``root``, parents first."""
    children: dict[int, list[tuple[int, int]]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc") if HAS_PROC else ()):
        with suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb") as file:
            _, parent, group = file.read().rpartition(b")")[2].split()[:3]
            children.setdefault(int(parent), []).append((int(name), int(group)))
    found = children.pop(root, [])
    for pid, _group in found:
        found.extend(children.pop(pid, ()))
    return dict(found)


def send(pid: int, number: int) -> bool:
    """Signal a process, or a process group if ``pid`` is negative. Returns whether the signal could be sent."""
    try:
        os.kill(pid, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


def environment() -> dict[str, str]:
    """Return this process's environment with ``LC_CTYPE`` as the caller had it.

    Python sets that variable at startup in the C locale (under cron, for example), and the command should not inherit
    the change. The original value is available only on Linux.
    """
    found = dict(os.environ)
    with suppress(OSError), open("/proc/self/environ", "rb") as file:
        entries = file.read().split(b"\0")
        found.pop("LC_CTYPE", None)
        for name, _, value in (os.fsdecode(entry).partition("=") for entry in entries):
            if name == "LC_CTYPE":
                found[name] = value
    return found


assert sys.platform != "win32" or not TYPE_CHECKING  # the rest never runs there


def _start(command: list[str]) -> subprocess.Popen[bytes]:
    """Start ``command`` as a shell would, so that a script without a ``#!`` line also runs. Raises: OSError."""
    try:
        # The command gets its own session only if this process has one. Otherwise (with a terminal, on Linux) both stay
        # in raftkit's process group.
        return subprocess.Popen(
            command, env=environment(), close_fds=False, start_new_session=os.getsid(0) == os.getpid()
        )
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    return _start(["/bin/sh", shutil.which(command[0]) or command[0], *command[1:]])


class Supervisor:
    def __init__(self, channel: int, deadline: float, margin: float, *, waits_for_all: bool) -> None:
        self._channel = channel
        self._deadline = deadline
        self._margin = margin
        self._waits_for_all = waits_for_all
        self._unread = b""
        self._is_ending = False
        self._pid = 0
        self._has_exited = False
        self._received: dict[int, float] = {}

    def run(self, command: list[str]) -> None:
        os.set_inheritable(self._channel, False)
        woken = self._catch_signals()
        if HAS_PROC:
            ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        try:
            process = _start(command)
        except OSError as error:
            self._report("failed", error.errno or 0)
            return
        self._pid = process.pid
        self._report("started", self._pid)
        sources = [woken, self._channel]
        while self._reap() and (left := self._deadline - time.monotonic()) > REAP_POLL_S:
            if left <= self._margin:
                self._end()
            pause = REAP_POLL_S if self._is_ending or self._has_exited else left - self._margin
            for source in select.select(sources, [], [], pause)[0]:
                if source == woken:
                    os.read(woken, 4096)
                elif not self._read():
                    sources.remove(source)
                    self._end()
        until = time.monotonic() + KILLED_S
        while self._reap() and time.monotonic() < until:
            self._end()
            self._signal_all(signal.SIGKILL)
            time.sleep(REAP_POLL_S / 4)

    def _catch_signals(self) -> int:
        """Install signal handlers, and return a file descriptor that becomes readable when a signal arrives.

        Ignored signals (except SIGCHLD) get no handler, so that the command inherits them as ignored.
        """
        reading, writing = os.pipe()
        os.set_blocking(writing, False)
        signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
        for name in (*FORWARDED, "SIGTSTP", "SIGTTIN", "SIGTTOU", "SIGCHLD"):
            if name == "SIGCHLD" or signal.getsignal(signal.Signals[name]) != signal.SIG_IGN:
                signal.signal(signal.Signals[name], lambda number, _: self._received.update({number: time.monotonic()}))
        return reading

    def _reap(self) -> bool:
        """Collect processes that have ended. Returns whether any is left to wait for."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._pid and not self._has_exited:
                    self._has_exited = True
                    self._report("exited", os.waitstatus_to_exitcode(ended[1]))
        except ChildProcessError:
            if HAS_PROC or not send(-self._pid, 0):
                return False
        return not self._has_exited or self._waits_for_all or self._is_ending

    def _read(self) -> bool:
        """Read and execute messages from raftkit. Returns False if raftkit has closed the socket."""
        data = b""
        with suppress(ConnectionError):
            data = os.read(self._channel, 4096)
        *lines, self._unread = (self._unread + data).split(b"\n")
        for word, value in map(bytes.split, lines):
            if word == b"deadline":
                self._deadline = float(value)
            elif word == b"signal":
                self._forward(signal.Signals(int(value)))
            else:
                self._end()
        return bool(data)

    def _forward(self, number: signal.Signals) -> None:
        is_echo = time.monotonic() - self._received.pop(number, float("-inf")) < ECHO_S
        spared = os.getpgrp() if is_echo else None
        if number.name in FOR_ALL or self._has_exited:
            self._signal_all(number, spared)
        elif not is_echo:
            send(self._pid, number)

    def _end(self) -> None:
        if not self._is_ending:
            self._is_ending = True
            self._report("ending", 0)
            self._signal_all(signal.SIGTERM)

    def _signal_all(self, number: int, spared_group: int | None = None) -> None:
        # Signal the command's process group, if it leads one. Unlike the loop below, this also reaches a child that is
        # being forked right now.
        send(-self._pid, number)
        for pid, group in descendants(os.getpid()).items():
            if group not in (spared_group, self._pid):
                send(pid, number)

    def _report(self, word: str, value: int) -> None:
        with suppress(ConnectionError):
            os.write(self._channel, f"{word} {value}\n".encode())


if __name__ == "__main__":
    Supervisor(int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3]), waits_for_all=sys.argv[4] == "1").run(
        sys.argv[5:]
    )
