"""Finds and stops the process of a local node.

The system reuses pids, so a node is known by its command line. Unlike a start time, that depends on no clock.
"""

import os
import subprocess
import sys
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

import psutil

ProcessState = Literal["running", "paused", "gone"]

NODE_COMMAND = ("-m", "raftkit_cli", "node", "run")
KILL_SECONDS = 5.0

DETACHED: dict[str, Any]
"""Arguments of ``Popen`` with which a Ctrl-C in the terminal does not reach the child."""
if sys.platform == "win32":
    DETACHED = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP | subprocess.CREATE_NO_WINDOW}
else:
    DETACHED = {"start_new_session": True}


def find(pid: int) -> psutil.Process | None:
    try:
        return psutil.Process(pid)
    except psutil.Error, ValueError, OverflowError:
        return None


def is_node(process: psutil.Process, node_id: str, folder: Path) -> bool:
    """Whether ``process`` is that node of the cluster in ``folder``, which may have been moved since its start."""
    with suppress(psutil.Error, OSError):
        pairs = list(pairwise(process.cmdline()))
        if not {*pairwise(NODE_COMMAND), ("--id", node_id)}.issubset(pairs):
            return False
        with suppress(OSError, KeyError):
            if Path(dict(pairs)["--data-dir"]).parent.parent.samefile(folder):
                return True
        return os.path.samefile(process.cwd(), folder)
    return False


def state_of(process: psutil.Process | None) -> ProcessState:
    """A zombie counts as gone."""
    with suppress(psutil.NoSuchProcess):
        if process is not None and process.is_running():
            status = process.status()
            if status not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
                return "paused" if status in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP) else "running"
    return "gone"


def send(process: psutil.Process | None, action: Literal["terminate", "kill", "suspend", "resume"]) -> bool:
    """Signal the process. Returns False if it has ended. Raises: PermissionError."""
    if process is None or state_of(process) == "gone":
        return False
    try:
        getattr(process, action)()
    except psutil.NoSuchProcess:
        return False
    except psutil.AccessDenied:
        raise PermissionError(f"process {process.pid} belongs to another user") from None
    return True


def kill_now(process: psutil.Process | None) -> bool:
    """Kill the process, and wait for its end. Returns False if it had already ended."""
    was_running = send(process, "kill")
    _wait_gone(process, KILL_SECONDS)
    return was_running


def stop(process: psutil.Process | None, *, grace_s: float) -> Literal["stopped", "killed", "gone"]:
    """SIGTERM, then SIGKILL after ``grace_s``. Windows has no SIGTERM, so there the process ends at once."""
    if state_of(process) == "paused":
        send(process, "resume")
    if not send(process, "terminate"):
        return "gone"
    if _wait_gone(process, grace_s):
        return "stopped"
    kill_now(process)
    return "killed"


def _wait_gone(process: psutil.Process | None, seconds: float) -> bool:
    """``Process.wait`` would also wait for a zombie that its parent does not reap."""
    deadline = time.monotonic() + seconds
    while state_of(process) != "gone":
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.02)
    return True
