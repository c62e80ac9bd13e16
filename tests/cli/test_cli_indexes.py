"""Operators see indexes, their duplicates and their left-out records: before a deploy, and on a real node."""

import sys
from functools import partial
from importlib import import_module

import pytest

pytestmark = pytest.mark.slow

SOURCE = """
from raftkit_core import Replicated, command, index

class Everywhere(Replicated, name="club/1", run_on="all"):
    names: dict[int, str | None] = {1: "Ann", 2: "ann", 3: "ANN", 4: None, 5: "Bob"}

    @command
    def leave(self, id: int) -> None:
        del self.names[id]

class Running(Everywhere, run_on="leader"): ...

class Indexed(Running):
    by_id = index(Running.names)
    by_name = index(Running.names, lambda name: name.lower(), unique=True)

class Switching(Indexed, run_on="leader", since=2): ...
"""
TABLE = "INDEX ON ENTRIES DUPLICATES LEFT OUT by_id names 5 - 0 by_name names 4 2 1"
EXAMPLES = "names[1] and names[2] have the same value", "names[4] does not fit the index by_name: AttributeError"


@pytest.fixture
def club(tmp_path, monkeypatch):
    (tmp_path / "club.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("raftkit_cli.subcommands.check_deploy.BETWEEN_IMPORTS_S", 0)
    yield import_module("club")
    del sys.modules["club"]


def assert_shows_the_indexes(done):
    assert TABLE in " ".join(done.stdout.split()), done.stderr
    assert [done.stderr.count(each) for each in EXAMPLES] == [1, 1]


def test_state_and_health_show_the_faults_until_they_are_corrected(raftkit, serving, club):
    with serving(club.Indexed) as url:
        run = partial(raftkit, "--timeout", "30s", endpoint=url)
        assert_shows_the_indexes(run("state"))
        health = run("health")
        assert health.exit_code == 0
        assert "the unique index by_name has 2 duplicates" in health.stderr
        assert "the index by_name leaves out 1 record" in health.stderr
        refused = run("state", "set", "names", "2", '"BOB"', "--yes")
        assert (refused.exit_code, "unique index by_name" in refused.stderr) == (8, True)
        for id in "234":
            assert run("state", "set", "names", id, f'"Cy {id}"', "--yes").exit_code == 0
        assert "by_name" not in run("health").stderr + run("state").stderr


@pytest.mark.parametrize(("old", "new", "status"), [("Running", "Indexed", 0), ("Everywhere", "Switching", 12)])
def test_check_deploy_builds_the_new_indexes(old, new, status, raftkit, serving, club):
    with serving(getattr(club, old)) as url:
        raftkit("--timeout", "30s", "call", "leave", "id=9", endpoint=url)
        done = raftkit("--timeout", "30s", "check", "deploy", f"club:{new}", endpoint=url)
    assert_shows_the_indexes(done)
    assert (done.exit_code, "Building the indexes took " in done.stdout) == (status, True)
