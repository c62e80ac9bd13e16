"""Describes the holder, the process that has exclusive use of a node's data in Redis, and checks whether that process
has ended.

Redis cannot tell a crashed holder from a slow one, so a store stays claimed until it is released. It may be taken over
only if its process is *known* to have ended, which can be checked only on the same machine: by pid and start time, by a
reboot since, or by a lock in the node's folder. Otherwise the operator must confirm it with ``takeover=true``. In any
case a holder that still runs can no longer write.
"""

import datetime
import os
import socket
import sys
from pathlib import Path

import msgspec

from raftkit_core.types.adapter import AdapterContext


class Holder(msgspec.Struct, frozen=True, omit_defaults=True):
    """The process that has exclusive use of a node's data in Redis. ``since`` is the wall-clock time at which it opened
    the data, and is only informational. A field whose value could not be determined is empty.

    ``process_start`` is in clock ticks since boot; ``pid_space`` distinguishes containers of one machine, in which
    equal pids are different processes.
    """

    node: str
    pid: int
    host: str
    since: str
    process_start: str = ""
    boot_id: str = ""
    machine_id: str = ""
    pid_space: str = ""
    lock: str = ""
    """The id of the file that the holder's process has locked; see ``process_lock``."""

    def __str__(self) -> str:
        return f"node {self.node}, process {self.pid} on {self.host}, since {self.since}"


def this_process(context: AdapterContext, lock: str = "") -> Holder:
    pid = os.getpid()
    since = datetime.datetime.fromtimestamp(context.clock.wall(), datetime.UTC)
    return Holder(
        node=context.node_id,
        pid=pid,
        host=socket.gethostname(),
        since=since.isoformat(timespec="seconds").replace("+00:00", "Z"),
        process_start=_process_start(pid),
        boot_id=_first_line("/proc/sys/kernel/random/boot_id"),
        machine_id=_first_line("/etc/machine-id"),
        pid_space=_pid_space(),
        lock=lock,
    )


def encode_holder(holder: Holder) -> bytes:
    return msgspec.json.encode(holder)


def decode_holder(blob: bytes) -> Holder | None:
    """Decode the description of the process that has the store open. Returns None if ``blob`` is unreadable; that is
    not an error, because the description is used only for messages and to check whether its process has ended."""
    try:
        return msgspec.json.decode(blob, type=Holder)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None


def is_known_dead(holder: Holder, me: Holder) -> bool:
    """Whether the process of ``holder`` has certainly ended. False if in doubt."""
    if holder.lock and (holder.lock, holder.boot_id) == (me.lock, me.boot_id):
        return True  # this process holds the holder's file lock now, so the holder has ended
    if holder.host != me.host or holder.machine_id != me.machine_id:
        return False
    if holder.boot_id != me.boot_id:
        return bool(me.machine_id and holder.boot_id and me.boot_id)
    if holder.pid_space != me.pid_space:
        return False
    if not _is_running(holder.pid):
        return True
    started = _process_start(holder.pid)
    return bool(started and holder.process_start and started != holder.process_start)


def _is_running(pid: int) -> bool:
    if sys.platform == "win32":
        return True  # signal 0 is Ctrl-C there, so only the file lock can tell
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except OSError:
        return True
    return _process_state(pid) != "Z"  # a zombie process has already exited


def _stat_fields(pid: int) -> list[str]:
    """The fields of ``/proc/PID/stat`` after the process name, which may contain spaces and brackets."""
    return _first_line(f"/proc/{pid}/stat").rpartition(")")[2].split()


def _process_state(pid: int) -> str:
    fields = _stat_fields(pid)
    return fields[0] if fields else ""


def _process_start(pid: int) -> str:
    fields = _stat_fields(pid)
    return fields[19] if len(fields) > 19 else ""


def _pid_space() -> str:
    try:
        return os.readlink("/proc/self/ns/pid")
    except OSError:
        return ""


def _first_line(path: str) -> str:
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace").partition("\n")[0].strip()
    except OSError:
        return ""
