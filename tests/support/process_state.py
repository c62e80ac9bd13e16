"""A pytest plugin that fails a test which leaves the interpreter's settings changed, and restores them, so that the
test after it does not fail instead."""

import gc
import sys
import threading

import pytest

from raftkit_core.util.collector import COLLECTOR

SETTINGS = {
    "the garbage collector's thresholds": (gc.get_threshold, lambda usual: gc.set_threshold(*usual)),
    "whether the garbage collector runs": (gc.isenabled, lambda usual: gc.enable() if usual else gc.disable()),
    "the garbage collector's debug flags": (gc.get_debug, gc.set_debug),
    "the queries that the garbage collector waits for": (
        lambda: set(COLLECTOR._queries),
        lambda usual: [COLLECTOR.end_query(run) for run in COLLECTOR._queries - usual],
    ),
    "the switch interval": (
        lambda: round(sys.getswitchinterval(), 6),
        lambda usual: sys.setswitchinterval(usual + 1e-7),  # Python cuts it to whole microseconds
    ),
    "the recursion limit": (sys.getrecursionlimit, sys.setrecursionlimit),
}
"""How to read and how to restore each setting."""
QUERY_SECONDS = 30
"""A query whose caller has gone ends at its next read. Only then does it restore the settings."""

_BEFORE = pytest.StashKey()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    item.stash[_BEFORE] = {name: read() for name, (read, _) in SETTINGS.items()}, set(threading.enumerate())
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    try:
        result = yield
    finally:
        changes = restore(*item.stash[_BEFORE])
    if changes:
        pytest.fail("the test has changed " + "; and ".join(changes), pytrace=False)
    return result


def restore(settings, threads):
    """Put back ``settings``, and describe those that had changed."""
    for thread in set(threading.enumerate()) - threads:
        if thread.name == "raftkit-query":
            thread.join(QUERY_SECONDS)
    found = {name: read() for name, (read, _) in SETTINGS.items()}
    changed = [name for name in SETTINGS if found[name] != settings[name]]
    for name in changed:
        SETTINGS[name][1](settings[name])
    return [f"{name} from {settings[name]} to {found[name]}" for name in changed]
