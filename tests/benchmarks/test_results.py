"""A run of the benchmarks replaces its own figures in ``results.md``, and nothing else."""

from msgspec.structs import replace

from benchmarks import results


def test_an_update_keeps_the_text_that_is_written_by_hand(tmp_path, monkeypatch):
    before = results.FILE.read_text()
    monkeypatch.setattr(results, "FILE", tmp_path / "results.md")
    results.FILE.write_text(before)
    sections = results.read()
    old = sections["locks"]
    assert old.notes

    results.update("locks", replace(old, conditions="Another machine.", notes=""), order=sections)

    assert results.FILE.read_text() == before.replace(f"## locks\n\n{old.conditions}", "## locks\n\nAnother machine.")
