"""Every test belongs to the default run or to a step of CI."""

import tomllib
from pathlib import Path

import pytest
import selection

pytest_plugins = ["pytester"]


@pytest.fixture
def run(pytester, monkeypatch):
    """Runs pytest with the plugin, and returns its exit status and the names of the tests that passed."""
    monkeypatch.setattr(selection, "SLOW_LIST", pytester.maketxtfile(slow=""))
    monkeypatch.setattr(selection, "SUITES", ("fuzz", "soak"))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers =\n quick\n slow\n fuzz\n soak")

    def run(*arguments):
        result = pytester.inline_run("-p", "no:cacheprovider", *arguments, plugins=[selection])
        return result.ret, [report.nodeid.partition("::test_")[2] for report in result.listoutcomes()[0]]

    return run


def source(**markers):
    tests = (f"{marker and '@mark.' + marker}\ndef test_{name}(): pass\n" for name, marker in markers.items())
    return "from pytest import mark\n" + "".join(tests)


def test_listed_tests_leave_the_default_run_but_no_file_does(run, pytester):
    pytester.makepyfile(test_x=source(a="", b="", c="slow"), test_y=source(d="soak", e="", f=""))
    selection.SLOW_LIST.write_text("test_x.py::test_a\ntest_y.py::test_e\ntest_y.py::test_f\n")
    assert run("-m", "quick") == (0, ["b", "e"])
    assert run("-m", "slow") == (0, ["a", "c", "f"])


def test_the_commit_chooses_a_slice_and_the_time_ends_it(run, pytester):
    pytester.makepyfile(source(**dict.fromkeys("abcdefgh", "")))
    (_, one), (_, other) = run("--slice", "one"), run("--slice", "other")
    assert one != other
    assert sorted(one) == sorted(other) == list("abcdefgh")
    assert run("--slice", "one", "--slice-seconds", "0") == (0, one[:1])


def test_a_skipped_test_or_a_missing_suite_fails_the_short_forms(run, pytester):
    pytester.makepyfile(source(a="fuzz", b="soak", c="skip"))
    assert run("--every-suite", "-m", "fuzz or soak") == (0, ["a", "b"])
    assert run("--every-suite", "-m", "fuzz") == (1, ["a"])
    assert run("--every-suite") == (1, ["a", "b"])


def test_a_function_is_slow_by_its_average_or_by_its_total():
    lines = ["0.20s setup    t::one", "0.20s call     t::one", "0.30s call     t::few[1]", "0.01s call     t::few[2]"]
    lines += [f"0.10s call     t::many[{number}]" for number in range(30)]
    assert selection.slow_functions("\n".join(lines)) == {"t::one", "t::many"}


def test_every_marker_that_selects_tests_is_known():
    settings = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["tool"]["pytest"]
    selecting = {line.partition(":")[0] for line in settings["ini_options"]["markers"] if "(run with -m" in line}
    assert selecting == selection.NOT_BY_DEFAULT
