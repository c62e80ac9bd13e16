"""The pytest plugin ``raftkit`` (entry point ``pytest11``). It runs ``async def`` tests, adds the violated contract
clause to the failure report of a conformance kit, lists what a kit has not shown, and offers a simulated cluster as the
fixture ``raftkit_cluster``. The summary of a run says what was checked in those clusters. The fixture
``raftkit_node`` is one node in memory, for blocking code.

It runs the ``async def`` tests that belong to a kit or use the fixture. With ``raftkit_async = true`` in a project's
pytest settings, it runs all of them. ``raftkit_not_shown = false`` leaves out the list of what was not shown. Turn the
plugin off with ``-p no:raftkit``.

Every pytest run in an environment with raftkit-core loads it, so it imports nothing until a kit or the fixture is
found.
"""

import inspect
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import pytest

# Registered explicitly, so that asserts are also rewritten in an editable install.
pytest.register_assert_rewrite("raftkit_core.testing.conformance")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("raftkit_async", "run every async def test, not only those of raftkit's kits", "bool", default=False)
    parser.addini("raftkit_not_shown", "list what raftkit's kits and clusters have not shown", "bool", default=True)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "virtual_time: runs on an event loop whose time jumps when all is idle")
    config.addinivalue_line(
        "markers", "raftkit_cluster(nodes=3, seed=0, **settings): how the fixture raftkit_cluster makes its Simulation"
    )
    config.addinivalue_line(
        "markers", "raftkit_node(machine=…, **settings): how the fixture raftkit_node opens its node"
    )
    config.addinivalue_line("markers", "process: starts processes of its own")
    config.addinivalue_line("markers", "timeout(seconds): a limit for pytest-timeout; means nothing without it")


@pytest.fixture
def raftkit_cluster(request: pytest.FixtureRequest) -> Any:
    """A :class:`raftkit_core.testing.Simulation` for an ``async def`` test: whole nodes in virtual time, three of them
    unless the marker ``raftkit_cluster(nodes=5, seed=7, machine=…)`` says otherwise. It starts when it is first
    awaited; when the test is over its invariants are checked (``sim.check()``) and all nodes are stopped.

    If the fixture is parametrized (``indirect=True``), the parameter is the seed. Heartbeats are every 250 ms, which is
    quick to simulate; pass ``config=`` for other settings.
    """
    from raftkit_core.config import Config
    from raftkit_core.testing.fixture_connections import FixtureCluster

    marker = request.node.get_closest_marker("raftkit_cluster")
    settings: dict[str, Any] = {} if marker is None else dict(marker.kwargs)
    if "state_machine" in settings:
        raise pytest.UsageError("write machine= in this marker, as in raftkit_cluster(machine=Inventory)")
    settings.setdefault("config", Config(heartbeat_interval_ms=250))
    if hasattr(request, "param"):
        settings["seed"] = request.param
    return FixtureCluster(**settings)


@pytest.fixture
def raftkit_node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """A new ``SyncRaft`` in memory and in real time, to take the place of a ``SyncClient``. It has keys, unless the
    marker ``raftkit_node(machine=Inventory)`` names a class. The marker's other arguments go to ``open_raft``."""
    from raftkit_core.node.open import open_raft
    from raftkit_core.testing.fixture_connections import FixtureNode

    marker = request.node.get_closest_marker("raftkit_node")
    if marker is not None and marker.args:
        raise pytest.UsageError("the marker takes only named arguments, as in raftkit_node(machine=Inventory)")
    settings: dict[str, Any] = {} if marker is None else dict(marker.kwargs)
    if "machine" in settings:
        settings["state_machine"] = settings.pop("machine")
    folder = tmp_path_factory.mktemp("raftkit-node")
    url = f"memory:{folder.name}"
    settings = {"network": url, "storage": "memory:", "data_dir": folder, **settings}
    with open_raft("n1", **settings) as node:
        node.initialize(["n1"])
        node.wait(10).current_leader("n1")
        yield FixtureNode(node)


_LONG_RUN_SECONDS = 20
_TERMINAL = pytest.StashKey[int]()
CLUSTER_FIXTURE = "raftkit_cluster"
_CHECKS = {
    "log": ("committed entries kept Raft's rules", "nothing was committed"),
    "results": ("commands had the same result wherever they were applied", "no command was applied on two nodes"),
    "states": ("states equalled that of another node", "no two nodes had a digest of the same entry"),
    "linearizability": ("operations on keys were linearizable", "it checks only the calls of client(name), for keys"),
}
"""For each key of ``Simulation.checked``: what its number counts, and why it may be missing."""


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Iterator[Any]:
    is_ours = (
        getattr(pyfuncitem.cls, "raftkit_kit", False)
        or CLUSTER_FIXTURE in pyfuncitem.funcargs
        or pyfuncitem.config.getini("raftkit_async")
    )
    with run_in_a_loop(pyfuncitem) if is_ours else nullcontext():
        return (yield)


@contextmanager
def run_in_a_loop(pyfuncitem: pytest.Function, **how: Any) -> Iterator[None]:
    """Within the block, replace an ``async def`` test (also one of hypothesis) by a plain function that runs it in its
    own event loop.

    Other async plugins (pytest-asyncio, anyio) then leave it alone. ``how`` is passed to ``async_tests.in_a_loop``.
    """
    from raftkit_core.testing.async_tests import in_a_loop

    hypothesis = getattr(pyfuncitem.obj, "hypothesis", None)
    # hypothesis: one event loop per example
    owner, name = (pyfuncitem, "obj") if hypothesis is None else (hypothesis, "inner_test")
    given = function = getattr(owner, name)
    if getattr(given, "__globals__", {}).get("__name__", "").startswith("pytest_asyncio."):
        function = given.__wrapped__  # pytest-asyncio has already wrapped the test in a plain function
    if not inspect.iscoroutinefunction(function):
        yield
        return
    cluster: Any = pyfuncitem.funcargs.get(CLUSTER_FIXTURE)
    if cluster is not None and hypothesis is None:
        function = cluster.guarding(function)
    is_virtual = pyfuncitem.get_closest_marker("virtual_time") is not None or cluster is not None
    setattr(owner, name, in_a_loop(function, virtual=is_virtual, **how))
    try:
        with nullcontext() if cluster is None else _reporting_a_long_run(pyfuncitem):
            yield
    finally:
        setattr(owner, name, given)


@contextmanager
def _reporting_a_long_run(item: pytest.Item) -> Iterator[None]:
    """A cluster's heartbeats go on for ever, so an endless wait looks like a long test."""
    advice = "If it waits for something that never happens, put that wait into: async with asyncio.timeout(60)"
    text = f"\nraftkit: {item.name} has been simulating for {_LONG_RUN_SECONDS} real seconds. {advice}\n"
    timer = threading.Timer(_LONG_RUN_SECONDS, os.write, (item.config.stash[_TERMINAL], text.encode()))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def pytest_sessionstart(session: pytest.Session) -> None:
    """Keep standard error as it is before a test's output is captured."""
    session.config.stash[_TERMINAL] = os.dup(2)
    session.config.add_cleanup(partial(os.close, session.config.stash[_TERMINAL]))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Any:
    """Add the contract's clause to the report of a failed kit case, and the checks to that of a simulated cluster."""
    report = yield
    cluster = (getattr(item, "funcargs", None) or {}).get(CLUSTER_FIXTURE)
    if call.when == "call" and (checked := getattr(cluster, "checked", None)):
        report.raftkit_checked = checked  # pytest-xdist passes a report's attributes on
    kit = getattr(item, "cls", None)
    if report.failed and getattr(kit, "raftkit_kit", False):
        from raftkit_core.testing.conformance.kit import expectation, quote

        clause = quote(kit, case := getattr(item, "originalname", item.name))
        if clause is not None:
            report.sections.append(("contract", f"{clause}\n{expectation(case)}"))
    return report


def pytest_terminal_summary(terminalreporter: Any) -> None:
    _list_checks(terminalreporter)
    _list_not_shown(terminalreporter)


def _list_checks(terminalreporter: Any) -> None:
    """Say how much each check has covered in the simulated clusters of the tests that have passed."""
    passed = terminalreporter.stats.get("passed", ())
    clusters = [report.raftkit_checked for report in passed if hasattr(report, "raftkit_checked")]
    if not clusters or not terminalreporter.config.getini("raftkit_not_shown"):
        return
    terminalreporter.section("checks of raftkit's simulated clusters")
    for name, (counted, why_not) in _CHECKS.items():
        amounts = [checked[name] for checked in clusters if name in checked]
        if amounts:
            terminalreporter.line(f"{name}: {sum(amounts)} {counted}, in {len(amounts)} of {len(clusters)} tests")
        else:
            terminalreporter.line(f"{name}: not checked, because {why_not}")


def _list_not_shown(terminalreporter: Any) -> None:
    """List the cases of kits that were skipped although they apply, with the lines that would enable them."""
    skipped = [
        (report.nodeid.partition("[")[0].rpartition("::")[2], report.longrepr[2].removeprefix("Skipped: "))
        for report in terminalreporter.stats.get("skipped", ())
        if isinstance(report.longrepr, tuple) and report.longrepr[2].startswith("Skipped: not shown: ")
    ]
    if skipped and terminalreporter.config.getini("raftkit_not_shown"):
        from raftkit_core.testing.conformance.kit import not_shown_report

        terminalreporter.section("not shown by raftkit's conformance kit")
        terminalreporter.line("\n".join(not_shown_report(skipped)))
