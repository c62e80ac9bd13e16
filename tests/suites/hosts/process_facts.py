"""The global state of this process that a library could change."""

import gc
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path


def facts():
    return {
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_debug(), gc.get_freeze_count() > 0),
        "collector's callbacks": list(gc.callbacks),
        "switch interval": round(sys.getswitchinterval(), 6),
        "recursion limit": sys.getrecursionlimit(),
        "stack size": threading.stack_size(),
        "hooks": (sys.excepthook, sys.unraisablehook, threading.excepthook, list(sys.meta_path)),
        "profilers": (threading.getprofile(), threading.gettrace()),
        "SIGTERM": signal.getsignal(signal.SIGTERM),
        "other signals": {each: signal.getsignal(each) for each in signal.Signals if each != signal.SIGTERM},
        "threads": sorted(each.name for each in threading.enumerate()),
        "open files": open_files(),
    }


def open_files():
    found = set()
    for link in list(Path("/proc/self/fd").iterdir()):
        with suppress(OSError):  # it was that of the listing
            found.add(str(link.readlink()))
    return found


WHILE_OPEN = {"SIGTERM", "threads", "open files"}
"""What docs/guides/embedding.md allows an open node to change."""
IN_A_LONG_QUERY = WHILE_OPEN | {"switch interval"}


def changes(before, allowed=frozenset()):
    found = facts()
    return {name: (before[name], now) for name in before.keys() - allowed if (now := found[name]) != before[name]}


def lasting_changes(before):
    """Threads take a moment to end."""
    for _ in range(1000):
        if not (found := changes(before)):
            break
        time.sleep(0.01)
    return found
