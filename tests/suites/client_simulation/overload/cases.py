"""Chooses the cases that a release runs: enough for every pair of values. ``.ci/explore`` runs the others."""

from itertools import combinations

import pytest


def pairs_of(case):
    return set(combinations(enumerate(case), 2))


def split(cases, needed):
    """Return the ``needed`` cases with as few others as cover every pair, and the rest."""
    chosen = [case for case in cases if case in needed]
    assert len(chosen) == len(needed), "each needed case must be a case"
    lacking = set().union(*map(pairs_of, cases)).difference(*map(pairs_of, chosen))
    while lacking:
        chosen.append(max(cases, key=lambda case: len(pairs_of(case) & lacking)))
        lacking -= pairs_of(chosen[-1])
    return chosen, [case for case in cases if case not in chosen]


def marked(cases, in_every_run):
    return [pytest.param(*case, marks=[pytest.mark.thorough] * (case not in in_every_run)) for case in cases]
