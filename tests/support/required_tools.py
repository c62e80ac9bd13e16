"""A pytest plugin with the option ``--require-tools``, which fails a test that would be skipped because the machine
lacks a program, a package or a right. CI uses it, because a test that is always skipped shows nothing.

A test that has no meaning for its parameters is skipped with a reason that begins with ``not applicable``. The cases of
the conformance kits need no such reason, because they skip what an adapter does not offer.
"""

import pytest


def pytest_addoption(parser):
    parser.addoption("--require-tools", action="store_true", help="fail a test that lacks a tool, instead of skipping")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return judge((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return judge((yield), collector.config)


def judge(report, config):
    if config.getoption("--require-tools") and report.skipped and not hasattr(report, "wasxfail"):
        path, _, reason = report.longrepr
        if "raftkit_core/testing/" not in str(path) and not reason.startswith("Skipped: not applicable"):
            report.outcome = "failed"
            report.longrepr = f"--require-tools: {reason}"
    return report
