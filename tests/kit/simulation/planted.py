"""A pytest plugin that plants a bug during a whole run: ``RAFTKIT_MUTANT=ID pytest -p planted …``."""

import os
from contextlib import ExitStack

import pytest

from selftest.mutants import applied

_stack = ExitStack()


def pytest_configure(config: pytest.Config) -> None:
    _stack.enter_context(applied(os.environ["RAFTKIT_MUTANT"]))


def pytest_unconfigure(config: pytest.Config) -> None:
    _stack.close()
