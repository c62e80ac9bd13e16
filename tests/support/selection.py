"""A pytest plugin that divides the tests between the default run and the steps of CI. CONTRIBUTING.md lists them.

As a program, it adds the tests that took too long to ``tests/slow.txt``. Empty that file first to measure all anew:

    uv run pytest --durations=0 | uv run python tests/support/selection.py
"""

import hashlib
import re
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

SUITES = ("process", "faults", "soak", "fuzz", "compiled", "frameworks", "etcd", "kubernetes", "benchmarks")
"""The markers of the suites that are too long for CI. It runs their tests with the marker ``short``, and a slice."""
NOT_BY_DEFAULT = {"slow", "released", *SUITES}
SLOW_LIST = Path(__file__).parents[1] / "slow.txt"
CASE_SECONDS, FUNCTION_SECONDS = 0.25, 2.0
"""A test function is slow if its cases take longer than this on average, or together."""


def pytest_addoption(parser):
    parser.addoption("--slice", metavar="COMMIT", help="run tests in an order that COMMIT chooses, for a limited time")
    parser.addoption("--slice-seconds", type=float, default=180, help="a slice begins no test after this time")
    parser.addoption("--every-suite", action="store_true", help="fail if a test is skipped, or a suite has no test")


def pytest_configure(config):
    if commit := config.getoption("--slice"):
        if config.getoption("numprocesses", None):
            raise pytest.UsageError("--slice needs -n 0")
        config.pluginmanager.register(Slice(commit, config.getoption("--slice-seconds")))
    if config.getoption("--every-suite"):
        config.pluginmanager.register(EverySuite())


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Mark the listed tests as ``slow``, and all that then remain for the default run as ``quick``. A file whose tests
    are all listed keeps its first one, so that the default run has every subject."""
    listed = set(SLOW_LIST.read_text().splitlines())
    by_file = defaultdict(list)
    for item in items:
        if not markers_of(item) & NOT_BY_DEFAULT:
            by_file[item.path].append(item)
    for tests in by_file.values():
        quick = {test for test in tests if function_of(test.nodeid) not in listed} or {tests[0]}
        for test in tests:
            test.add_marker("quick" if test in quick else "slow")


def markers_of(item):
    return {marker.name for marker in item.iter_markers()}


def function_of(node_id):
    return node_id.partition("[")[0]


class Slice:
    """Shuffles the selected tests by a commit id, and runs as many as fit into ``seconds``."""

    def __init__(self, commit, seconds):
        self._commit, self._seconds = commit, seconds

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        items.sort(key=lambda item: hashlib.sha256(f"{self._commit} {item.nodeid}".encode()).digest())
        self._end = time.monotonic() + self._seconds

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item):
        """A result other than None keeps pytest from running the test."""
        if item is not item.session.items[0] and time.monotonic() > self._end:
            item.config.hook.pytest_deselected(items=[item])
            return True
        return None


class EverySuite:
    """Fails the run unless each suite has really run. A suite that CI skips goes stale unnoticed."""

    def __init__(self):
        self._missing, self._skipped = set(SUITES), []

    def pytest_collection_modifyitems(self, items):
        for item in items:  # reports carry these from the workers; their keywords would include names of folders
            item.user_properties.append(("markers", sorted(markers_of(item))))

    def pytest_runtest_logreport(self, report):
        self._missing -= set(dict(report.user_properties).get("markers", ()))
        if report.skipped:
            self._skipped.append(f"{report.nodeid}: {report.longrepr[2]}")

    def pytest_sessionfinish(self, session):
        if (self._missing or self._skipped) and not hasattr(session.config, "workerinput"):
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter):
        for problem in self._skipped + [f"the suite {suite} has no test here" for suite in sorted(self._missing)]:
            terminalreporter.write_line(f"--every-suite: {problem}", red=True)


def slow_functions(output):
    """Return the slow test functions in the output of ``pytest --durations=0``."""
    seconds = defaultdict(Counter)
    for took, node_id in re.findall(r"^([\d.]+)s (?:setup|call|teardown) +(.+)", output, re.MULTILINE):
        seconds[function_of(node_id)][node_id] += float(took)
    return {name for name, cases in seconds.items() if cases.total() > min(CASE_SECONDS * len(cases), FUNCTION_SECONDS)}


if __name__ == "__main__":
    names = slow_functions(sys.stdin.read()) | set(SLOW_LIST.read_text().splitlines())
    SLOW_LIST.write_text("".join(f"{name}\n" for name in sorted(names)))
