"""A run of the benchmarks replaces its own figures in ``results.md``, and nothing else."""

import pytest
from msgspec.structs import replace

from benchmarks import results
from benchmarks.measure import Row, Sample


def test_an_update_keeps_the_text_that_is_written_by_hand(tmp_path, monkeypatch):
    before = results.FILE.read_text()
    monkeypatch.setattr(results, "FILE", tmp_path / "results.md")
    results.FILE.write_text(before)
    sections = results.read()
    old = sections["locks"]
    assert old.notes

    results.update("locks", replace(old, conditions="Another machine.", notes=""), order=sections)

    assert results.FILE.read_text() == before.replace(f"## locks\n\n{old.conditions}", "## locks\n\nAnother machine.")


@pytest.mark.parametrize(
    ("unit", "turns", "bounds"),
    [("per second", 5, (1, 5)), ("per second", 7, (1, 7)), ("per second", 11, (3, 9)), ("ms", 11, (1, 11))],
)
def test_the_range_of_a_rate_drops_its_outliers_as_turns_are_added(unit, turns, bounds):
    row = Row("writes", "raftkit", unit, [Sample(float(value)) for value in range(turns, 0, -1)])
    assert results.section("", [row]).lines[0].bounds == bounds
