"""A pytest plugin with the marker ``needs``, which skips a test on a system that lacks something, and says what."""

import os
import re
import sys

import pytest

MACOS, WINDOWS, WINE = "macOS", "Windows", "Wine"
LACKED_BY = {
    "/proc": {MACOS, WINDOWS},
    "clock_gettime": {WINDOWS},
    "fcntl": {WINDOWS},
    "limits of open files": {WINDOWS},
    "names with a colon, or a final dot or space": {WINDOWS},
    "owners and modes of files": {WINDOWS},
    "O_NOFOLLOW": {WINDOWS},
    "paths with slashes": {WINDOWS},
    "pwrite": {WINDOWS},
    "shared file locks in Python": {WINDOWS},
    "syncs of folders": {WINDOWS},
    "the state of a suspended process": {WINE},
    "uvloop": {WINDOWS},
    "fork": {WINDOWS},
    "moving open files": {WINDOWS},
}
HERE = {"darwin": {MACOS}, "win32": {WINDOWS, WINE} if "WINEPREFIX" in os.environ else {WINDOWS}}.get(sys.platform, ())


def has(feature):
    return LACKED_BY[feature].isdisjoint(HERE)


def require(*features):
    """Skip the running test, or the module that is being imported, unless this system has ``features``."""
    __tracebackhide__ = True
    for feature in features:
        for system in LACKED_BY[feature].intersection(HERE):
            pytest.skip(f"not applicable: {system} lacks {feature}", allow_module_level=True)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    for marker in item.iter_markers("needs"):
        if re.search(marker.kwargs.get("only", ""), item.name.partition("[")[2]):
            require(*marker.args)


def has_mode(path, mode):
    """Always true on a system without modes."""
    return path.stat().st_mode & 0o777 == mode or not has("owners and modes of files")
