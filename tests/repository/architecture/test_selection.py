"""Every test belongs to one part, and ``.ci/run`` or ``.ci/release`` runs that part."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import required_tools
import selection
from old_version import NEWEST

pytest_plugins = ["pytester"]

ROOT = Path(__file__).parents[3]
LISTING = """
import selection

def pytest_collection_finish(session):
    for item in session.items:
        part = selection.part_of(item)
        print("TEST", part, selection.may_have_tests(item.path, part), item.nodeid)
        for marker in item.iter_markers("claim"):
            print("CLAIM", part, *marker.args)
"""


def parts_run_by(script):
    """The parts that the script runs whole, with no other filter on their line. One may run on several systems."""
    line = r"^[^#\n]*--part ([\w-]+)(?: -n \d|; }|\"| \$\{pytest_options\[\*\]\})*$"
    return list(dict.fromkeys(re.findall(line, (ROOT / ".ci" / script).read_text(), re.MULTILINE)))


def test_each_part_is_run_by_one_script():
    assert sorted({*parts_run_by("run"), *parts_run_by("release")}) == sorted(selection.PARTS)
    assert set(parts_run_by("run")) & set(parts_run_by("release")) == {"slow"}, "on the other Python"
    assert parts_run_by("run") == ["default", "slow", "newest-release", "hosts", "short"]
    assert set(parts_run_by("run")) == selection.BEFORE_A_MERGE


@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_every_collected_test_is_run_by_one_script(tmp_path, monkeypatch):
    (tmp_path / "listing.py").write_text(LISTING)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    command = [sys.executable, "-m", "pytest", "-p", "listing", "-n", "0", "--collect-only", "-qq", "--part", "all"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    tests = re.findall(r"^TEST (\S+) (\w+) (.*)", output, re.MULTILINE)

    assert {part for part, _, _ in tests} == {*parts_run_by("run"), *parts_run_by("release")}
    files = {path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")}
    assert {name.partition("::")[0] for _, _, name in tests} == files
    assert [name for _, is_collected, name in tests if is_collected != "True"] == []
    assert {part for part, _, name in tests if NEWEST in name} <= {*parts_run_by("run"), "thorough"}
    by_default = {name.split("/")[1] for part, _, name in tests if part == "default"}
    assert by_default >= {"core", "cli", "http", "sqlite", "redis_storage"}

    claims = re.findall(r"^CLAIM (\S+) (.*)", output, re.MULTILINE)
    before_a_merge = {name for part, names in claims if part in selection.BEFORE_A_MERGE for name in names.split()}
    assert {name for part, names in claims if part == "thorough" for name in names.split()} <= before_a_merge


def parts_of(script):
    return re.findall(r"^part_([\w-]+)\(\)", (ROOT / ".ci" / script).read_text(), re.MULTILINE)


def test_the_guide_names_every_part():
    tables = (ROOT / "CONTRIBUTING.md").read_text().partition("### Before a merge")[2].partition("### Searching")[0]
    assert re.findall(r"^\| `([\w-]+)` \|", tables, re.MULTILINE) == parts_of("run") + parts_of("release")


def test_the_workflow_runs_every_part_that_a_merge_needs():
    jobs = re.findall(r'"run ([\w -]+)"', (ROOT / ".github/workflows/ci.yml").read_text())
    assert sorted(" ".join(jobs).split()) == sorted(parts_of("run"))


@pytest.fixture
def run(pytester, monkeypatch):
    """Runs pytest with the plugins, and returns the names of the tests that passed, and of those that failed."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers =\n slow\n fuzz\n released\n soak")

    def run(*arguments):
        result = pytester.inline_run("-p", "no:cacheprovider", *arguments, plugins=[selection, required_tools])
        passed, _, failed = result.listoutcomes()
        return [" ".join(each.nodeid.partition("::test_")[2] for each in reports) for reports in (passed, failed)]

    return run


def source(**markers):
    tests = (f"{marker and '@mark.' + marker}\ndef test_{name}(): pass\n" for name, marker in markers.items())
    return "from pytest import mark\n" + "".join(tests)


@pytest.mark.parametrize(
    ("arguments", "passed"),
    [([], "a"), (["test_x.py"], "a b"), (["-m", "fuzz"], "c"), (["--part", "slow"], "b"), (["--part", "all"], "a b c")],
)
@pytest.mark.slow
def test_a_run_selects_by_its_arguments(run, pytester, arguments, passed):
    pytester.makepyfile(test_x=source(a="", b="slow", c="fuzz"))
    assert run(*arguments) == [passed, ""]


@pytest.mark.slow
def test_the_default_run_does_not_import_a_slow_file(run, pytester):
    pytester.makepyfile(test_x=source(a=""), test_y="import pytest\npytestmark = [\n    pytest.mark.slow,\n]\n1 / 0")
    assert run() == ["a", ""]
    assert run("--part", "slow")[0] == ""


def test_even_a_soak_with_the_newest_release_runs_before_a_merge(run, pytester):
    decorators = f"@mark.soak\n@mark.released\n@mark.parametrize('version', ['0.1.0', '{NEWEST}'])"
    pytester.makepyfile(f"from pytest import mark\n{decorators}\ndef test_a(version): pass")
    assert run("--part", "newest-release") == [f"a[{NEWEST}]", ""]
    assert run("--part", "older-releases") == ["a[0.1.0]", ""]


def test_a_missing_tool_is_a_failure_on_request(run, pytester):
    pytester.makepyfile(source(a="", b="skip(reason='needs etcd')", c="skip(reason='not applicable: too old')"))
    assert run() == ["a", ""]
    assert run("--require-tools") == ["a", "b"]
