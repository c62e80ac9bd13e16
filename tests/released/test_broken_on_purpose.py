"""Each break of ``broken_on_purpose.toml`` has its upgrade step in the changelog."""

import broken_on_purpose
import pytest
from old_version import NEWEST, ROOT


def test_each_break_quotes_the_changelog():
    since_the_release = " ".join((ROOT / "CHANGELOG.md").read_text("utf-8").partition(f"\n## {NEWEST}\n")[0].split())
    assert [each["step"] for each in broken_on_purpose.BREAKS if each["step"] not in since_the_release] == []


def test_each_break_names_what_breaks():
    kinds = {"names", "commands", "programs", "calls"}
    assert [each for each in broken_on_purpose.BREAKS if not {"step"} < each.keys() <= {"step", *kinds}] == []


@pytest.mark.parametrize("problems", [["a", "b"], []], ids=["unlisted", "in vain"])
def test_the_list_must_be_exact(problems, monkeypatch):
    monkeypatch.setattr(broken_on_purpose, "BREAKS", [{"step": "", "names": ["a"]}])
    broken_on_purpose.check("names", ["a"])
    with pytest.raises(AssertionError):
        broken_on_purpose.check("names", problems)
