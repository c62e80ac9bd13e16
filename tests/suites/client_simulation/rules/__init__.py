"""The promises of the manual. A rule is a generator that takes the ``History``, and raises ``Violation``.

For each thing that it has judged, it yields a label. ``plan.py`` says how many of each label a run must have, so that
no rule passes because it had nothing to judge. To add a rule, mark it with :func:`rule` in a module of this folder.
"""

import importlib
import pkgutil

from suites.client_simulation.cluster import CLOCK_DRIFT

_RULES = []


class Violation(Exception):
    """Its arguments are a sentence, and the records that show it."""

    def __str__(self):
        return "\n    ".join(map(str, self.args))


def rule(function):
    _RULES.append(function)
    return function


def all_rules():
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
    return sorted(_RULES, key=lambda each: each.__name__)


def at_least(seconds):
    """The shortest time in which a node's clock can count ``seconds``. Nodes round times to milliseconds."""
    return seconds / (1 + CLOCK_DRIFT) - 0.002


def at_most(seconds):
    return seconds / (1 - CLOCK_DRIFT)
