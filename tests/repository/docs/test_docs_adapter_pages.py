"""The pages for authors of adapters name every clause, and the state machine that one of them shows keeps them."""

import importlib
import re
import sys
from pathlib import Path

import pytest

from raftkit_core.errors import ConfigError
from raftkit_core.network.interface import RaftNetwork
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.interface import RaftLogStorage
from raftkit_core.testing import Simulation
from raftkit_core.testing.conformance.kit import clauses_of
from raftkit_core.testing.run_kit import run_kit, summary

DOCS = Path(__file__).resolve().parents[3] / "docs"


@pytest.mark.parametrize(
    ("page", "interface"),
    [("log-storage", RaftLogStorage), ("durable-state-machine", RaftStateMachine), ("network", RaftNetwork)],
)
def test_the_page_has_a_row_for_each_clause(page, interface):
    rows = re.findall(r"^\| ([A-Z]\d+) \|", (DOCS / f"plugins/{page}.md").read_text(), re.MULTILINE)
    assert rows == list(clauses_of(interface))


@pytest.mark.slow
@pytest.mark.parametrize(
    "cases", [("test_m2_a", "test_m4_a_d", "test_m8"), pytest.param("test_", marks=pytest.mark.process)]
)
def test_the_machine_of_the_page_passes_the_kit(cases, monkeypatch):
    monkeypatch.syspath_prepend(DOCS / "examples")
    monkeypatch.setenv("PYTHONPATH", str(DOCS / "examples"))
    try:
        results = run_kit(importlib.import_module("test_depot").TestDepot, only=lambda name: name.startswith(cases))
    finally:
        del sys.modules["depot"], sys.modules["test_depot"]
    assert [f"{result.name}: {result.text}" for result in results if result.outcome == "failed"] == []
    assert sum(result.outcome == "passed" for result in results) >= 5, summary(results)


@pytest.mark.virtual_time
async def test_the_simulator_says_how_to_test_a_machine_that_is_named_by_a_url():
    with pytest.raises(ConfigError, match="no real files") as refused:
        Simulation(machine="sql:data.db")
    assert "StateMachineConformance" in refused.value.hint
