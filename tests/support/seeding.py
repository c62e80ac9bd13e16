"""A pytest plugin with the option ``--seeds FIRST:COUNT``, which gives the randomised tests other seeds."""

from argparse import ArgumentTypeError

_chosen = None


def seeds(count, first=0):
    """Return the seeds of the option, or else ``count`` seeds from ``first`` on."""
    return _chosen or range(first, first + count)


def parse(text):
    first, _, count = text.partition(":")
    if not (first.isdecimal() and count.isdecimal() and int(count)):
        raise ArgumentTypeError("write the first seed and the number of seeds, such as 1000:50")
    return range(int(first), int(first) + int(count))


def pytest_addoption(parser):
    parser.addoption("--seeds", metavar="FIRST:COUNT", type=parse, help="other seeds for the randomised tests")


def pytest_configure(config):
    global _chosen
    _chosen = config.getoption("--seeds") or _chosen  # a pytest run within a test keeps the outer choice
