"""Follows the tutorial in ``docs/plugins/log-storage.md`` edit by edit, and checks the results that it promises."""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftkit_cli.plugins.scaffold import check_name, render, write_package

DOCS = Path(__file__).resolve().parents[3] / "docs"
PAGE = (DOCS / "plugins/log-storage.md").read_text()
EXAMPLE = DOCS / "examples/shelf"
FILES = {path.relative_to(EXAMPLE).as_posix(): path.read_text() for path in EXAMPLE.rglob("*.py")}
DIFFS = [
    *re.findall(r"^```diff\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE),
    (EXAMPLE / "log_storage.diff").read_text(),
]
STORAGE = "src/raftkit_shelf/log_storage.py"
LIMIT_S = 150

Tested = Callable[..., str]


class Package:
    """``raftkit-shelf`` as an editable install would leave it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        write_package(folder, render("storage", check_name("shelf")))
        info = folder / "src" / "raftkit_shelf-0.1.0.dist-info"
        info.mkdir()
        (info / "METADATA").write_text("Metadata-Version: 2.1\nName: raftkit-shelf\nVersion: 0.1.0\n")
        (info / "entry_points.txt").write_text("[raftkit]\nshelf = raftkit_shelf.plugin\n")

    def write(self, path: str, text: str) -> None:
        (self.folder / path).write_text(text)

    def apply(self, diff: str) -> None:
        """Replace each run of ``-`` lines by the ``+`` lines after it. The text to replace must occur exactly once."""
        path = self.folder / STORAGE
        text = path.read_text()
        for old, new in re.findall(r"((?:^-.*\n)+)((?:^\+.*\n)*)", diff, re.MULTILINE):
            before = "".join(line[1:] for line in old.splitlines(keepends=True))
            after = "".join(line[1:] for line in new.splitlines(keepends=True))
            place = re.compile("^" + re.escape(before), re.MULTILINE)
            assert len(place.findall(text)) == 1, f"{before!r} stands {len(place.findall(text))} times in {STORAGE}"
            text = place.sub(lambda _, after=after: after, text)
        path.write_text(text)

    def pytest(self, *arguments: str, fails: bool = False) -> str:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
        environment["PYTHONPATH"] = str(self.folder / "src")
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-q", "-n0", "-p", "no:cacheprovider", *arguments],
            cwd=self.folder,
            env=environment,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=False,
        )
        assert (done.returncode == 1) is fails, done.stdout[-4000:] + done.stderr[-2000:]
        return done.stdout


@pytest.fixture
def package(tmp_path: Path) -> Package:
    return Package(tmp_path / "raftkit-shelf")


def test_the_page_and_its_example_have_the_files_and_diffs_that_these_tests_apply() -> None:
    assert set(FILES) == {"src/raftkit_shelf/plugin.py", "tests/test_options.py"}
    assert len(DIFFS) == 2


@pytest.mark.slow
@pytest.mark.thorough
def test_a_missing_sync_fails_the_cases_of_its_clause(package: Package) -> None:
    package.apply(DIFFS[0])
    cases = ["test_l2_a_vote_survives_a_power_loss", "test_l2_entries_survive_a_power_loss"]
    told = package.pytest("-k", " or ".join(cases), fails=True)
    for line in [*(f"::{case}" for case in cases), "L2: Returning means durable"]:
        assert line in told


@pytest.mark.slow
@pytest.mark.parametrize(
    "selection",
    [
        pytest.param(("-m", "not process", "-k", "small_limit or misspelt or (purge and not megabytes)"), id="purges"),
        pytest.param((), id="whole kit", marks=pytest.mark.process),
    ],
)
@pytest.mark.thorough
def test_the_option_works_and_the_kit_passes_with_it(package: Package, selection: tuple[str, ...]) -> None:
    package.apply(DIFFS[1])
    for path, text in FILES.items():
        package.write(path, text)
    told = package.pytest("tests/test_options.py", *selection)
    assert " passed" in told


def test_the_doctor_check_from_the_page_loads_and_passes(package: Package, monkeypatch: pytest.MonkeyPatch) -> None:
    package.write("src/raftkit_shelf/plugin.py", FILES["src/raftkit_shelf/plugin.py"])
    monkeypatch.syspath_prepend(str(package.folder / "src"))
    from raftkit_core.plugins import load_plugins

    checks: list[Any] = [check for check in load_plugins().doctor_checks() if check.name.startswith("shelf")]
    assert [finding.level for check in checks for finding in check.run(None)] == ["ok"]
    for name in [name for name in sys.modules if name.startswith("raftkit_shelf")]:
        del sys.modules[name]
