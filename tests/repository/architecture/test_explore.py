"""``.ci/explore`` reaches every randomised test, and says how to repeat a failure."""

import itertools
import re
import sys
from types import SimpleNamespace

import pytest

from suites import explore
from suites.explore import ROOT, SEARCHES, Search

pytestmark = pytest.mark.slow


def test_every_file_with_seeds_is_searched():
    seeded = {
        path.relative_to(ROOT).as_posix()
        for path in ROOT.glob("tests/**/test_*.py")
        if re.search(r"^(from|import) seeding\b", path.read_text(), re.MULTILINE)
    }
    assert seeded == {name for search in SEARCHES for name in re.findall(r"tests/\S+\.py", search.command)}


def test_searches_take_turns_with_new_seeds_and_a_failure_can_be_repeated(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(explore, "LOGS", tmp_path)
    monkeypatch.setattr(explore, "time", SimpleNamespace(monotonic=itertools.count(step=5).__next__))  # four turns
    good = Search("good", (), 3, f"{sys.executable} -c pass")
    bad = Search("bad", (), 1, f"{sys.executable} -c 'assert not {{first}}'")
    assert explore.explore([good], 1) == 0
    assert explore.explore([good, bad], 1) == 1
    summary, _, commands = capsys.readouterr().out.rpartition("To repeat the failures:")
    assert "6  good\n      2  bad" in summary
    seeds = set(re.findall(r"PYTHONHASHSEED=(\d+) .* 'assert not \1'", commands))
    assert len(seeds) == 2
    assert {path.name for path in tmp_path.iterdir()} == {f"explore-{seed}.log" for seed in seeds}


@pytest.mark.parametrize("arguments", [[], ["0"], ["nan"], ["locks"], ["5", "lock"]])
def test_wrong_arguments_are_refused(arguments):
    with pytest.raises(SystemExit, match="2"):
        explore.main(arguments)
