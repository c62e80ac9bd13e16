"""A class that is defined again while a node runs it, as in a notebook."""

import runpy

import pytest

from raftkit_core.testing.cluster import memory_cluster

CELL = """
from raftkit_core import Replicated, command

class Counter(Replicated, run_on="leader"):
    value: int

    def step(self):
        return 1

    @command
    def add(self, n: int = 5) -> int:
        self.value += n * self.step()
        return self.value
"""


@pytest.mark.virtual_time
@pytest.mark.parametrize("edit", [("+=", "-="), ("return 1", "return 2"), ("= 5", "= 6"), ("value", "total")], ids=str)
async def test_one_warning_for_each_edit_while_a_node_runs(edit, tmp_path, caplog):
    def run_cell(text):
        (tmp_path / "cell.py").write_text(text)
        return runpy.run_path(str(tmp_path / "cell.py"), run_name="notebook")["Counter"]

    async with memory_cluster(3, machine=run_cell(CELL)):
        run_cell(f"# a comment\n{CELL}")
        assert "has changed" not in caplog.text
        run_cell(CELL.replace(*edit))
        run_cell(CELL.replace(*edit))
    run_cell(CELL)
    assert caplog.text.count("Counter has changed") == 1
