"""A pytest plugin with the option ``--seeds FIRST:COUNT``, which runs only the randomised tests, with other seeds.

A randomised test takes one of its :func:`seeds` as the parameter ``seed`` or ``first``, or all of them as one range.
"""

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
    parser.addoption("--seeds", metavar="FIRST:COUNT", type=parse, help="run the randomised tests with these seeds")


def pytest_configure(config):
    global _chosen
    _chosen = config.getoption("--seeds") or _chosen  # a pytest run within a test keeps the outer choice


def takes_the_seeds(item):
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return any(
        value is _chosen or (name in ("seed", "first") and value in _chosen) for name, value in parameters.items()
    )


def pytest_collection_modifyitems(config, items):
    if config.getoption("--seeds"):
        config.hook.pytest_deselected(items=[item for item in items if not takes_the_seeds(item)])
        items[:] = filter(takes_the_seeds, items)
