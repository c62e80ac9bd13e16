"""A pytest plugin. ``--channels`` runs the tests in which a client may watch, with every watch on a channel."""

import inspect
import re

import pytest

WATCHES = re.compile(r"watch|\.until\(|\.take\(", re.IGNORECASE)


def pytest_addoption(parser):
    parser.addoption("--channels", action="store_true", help="run the tests of watches with every watch on a channel")


def pytest_configure(config):
    if config.getoption("--channels"):
        from raftkit_http.client import channels  # the core's tests also run without raftkit-http

        channels.OWN_REQUESTS = 0


def pytest_ignore_collect(collection_path, config):
    if config.getoption("--channels") and collection_path.match("test_*.py"):
        text = collection_path.read_text(encoding="utf-8")
        return not (WATCHES.search(text) and re.search(r"[cC]lient", text)) or None
    return None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if config.getoption("--channels"):
        items[:] = [
            item
            for item in items
            if WATCHES.search(item.nodeid + inspect.getsource(item.function))
            and not item.get_closest_marker("own_requests")
        ]
