"""A test that leaves a setting of the interpreter changed fails itself, and the next test finds the usual one."""

import process_state
import pytest

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]

TESTS = """
import gc, sys
from raftkit_core.util.collector import COLLECTOR

def read():
    collector = gc.get_threshold(), gc.isenabled(), gc.get_debug(), len(COLLECTOR._queries)
    return collector, sys.getswitchinterval(), sys.getrecursionlimit()

USUAL = read()

def test_careless():
    {change}

def test_next():
    assert read() == USUAL
"""


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("gc.set_threshold(500_000)", "thresholds"),
        ("gc.disable()", "whether the garbage collector runs"),
        ("gc.set_debug(gc.DEBUG_UNCOLLECTABLE)", "debug flags"),
        ("COLLECTOR.begin_query('stuck')", "queries"),
        ("sys.setswitchinterval(0.0005)", "switch interval"),
        ("sys.setrecursionlimit(5000)", "recursion limit"),
    ],
)
def test_only_the_careless_test_fails(change, named, pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(TESTS.format(change=change))
    (failure,) = pytester.inline_run("-p", "no:cacheprovider", plugins=[process_state]).getfailures()
    assert failure.nodeid.endswith("::test_careless")
    assert named in failure.longreprtext
