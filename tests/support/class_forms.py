"""Runs a test with both forms of a replicated class. Where their code is the same, use only the default one."""

import types

import pytest


def on_the_leader(kind):
    """The subclass of ``kind`` whose commands run on the leader."""
    options = {"name": kind.__raftkit__.name, "run_on": "leader"}
    return types.new_class(kind.__name__, (kind,), options, lambda body: body.update(__module__=kind.__module__))


def both_forms(kind):
    """Give a test the parameter ``kind``, from a class whose commands run on every node."""
    return pytest.mark.parametrize("kind", [on_the_leader(kind), kind], ids=["leader", "every node"])
