"""Writes ``VERSION/programs.tar.gz``: the files of a user who followed that release's documentation.

``programs`` holds the Python programs of ``PAGES``, and the examples; ``raftkit-…`` are packages as ``raftkit
plugins new`` wrote them; ``tutorial`` is one of them as the tutorial changes it.

Run it from ``tests/released``: ``uv run python write_programs.py VERSION``.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent / "support"))
import clean_commands  # noqa: E402
from archives import pack  # noqa: E402
from old_version import RELEASES, ROOT, install  # noqa: E402 (it needs the folder above on the path)

VERSION = sys.argv[1]
COMMIT = RELEASES[VERSION]
PAGES = (
    *("quickstart", "clients", "embedding", "hooks", "locks", "state-machines", "testing"),
    *("autopilot", "keys", "recipes", "space", "timers", "types"),  # since 0.1.14
    *("errors", "every-node", "plugin-state-machine", "services"),  # since 0.1.15
    *("changing-a-class", "data", "groups", "lock-details", "type-details"),  # since 0.1.16
)
EXAMPLES = (
    *("bank", "test_bank", "sql_machine", "sql_rules", "test_sql_machine"),
    *(f"boxoffice/{name}" for name in ("__init__", "__main__", "office", "test_office", "tickets", "web")),
)
PACKAGES = {"shelf": "storage", "wire": "network", "ledger": "state-machine"}
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
SAVED = re.compile(r"[Ss]ave\s+this\s+as\s+`(\w+\.py)`:\s*" + BLOCK.pattern, BLOCK.flags)
FILE = re.compile(r"^```py\n# (\S+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
DIFF = re.compile(r"^```diff\n(.*?)^```$", re.DOTALL | re.MULTILINE)
HUNK = re.compile(r"((?:^-.*\n)+)((?:^\+.*\n)*)", re.MULTILINE)


def released(path: str) -> str:
    shown = subprocess.run(["git", "show", f"{COMMIT}:{path}"], cwd=ROOT, capture_output=True, check=True)
    return shown.stdout.decode()


def write_all(folder: Path) -> None:
    programs = folder / "programs"
    programs.mkdir()
    for page in PAGES:
        for name, text in SAVED.findall(released(f"docs/{page}.md")):
            (programs / name).write_text(text)
        for number, text in enumerate(BLOCK.findall(released(f"docs/{page}.md")), start=1):
            name = f"{page.replace('-', '_')}_{number}.py"
            (programs / (f"test_{name}" if "def test_" in text else name)).write_text(text)
    for name in EXAMPLES:
        example = programs / f"{name}.py"
        example.parent.mkdir(exist_ok=True)
        example.write_text(released(f"docs/examples/{name}.py"))
    with tempfile.TemporaryDirectory() as scratch:
        python = install(Path(scratch), COMMIT)
        for name, kind in PACKAGES.items():
            words = ("plugins", "new", kind, name, "--dir", folder)
            clean_commands.run(python, "-m", "raftkit_cli", *words, cwd=folder, seconds=60)
    follow_tutorial(Path(shutil.copytree(folder / "raftkit-shelf", folder / "tutorial")))


def follow_tutorial(package: Path) -> None:
    """Give the storage an option, a check for ``raftkit doctor``, and tests of their own."""
    page = released("docs/plugin-storage.md")
    for path, text in FILE.findall(page):
        (package / path).write_text(text)
    storage = package / "src" / "raftkit_shelf" / "log_storage.py"
    text = storage.read_text()
    for hunk in HUNK.findall(DIFF.findall(page)[-1]):
        before, after = ("".join(line[1:] for line in part.splitlines(keepends=True)) for part in hunk)
        assert text.count(before) == 1, before
        text = text.replace(before, after)
    storage.write_text(text)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        write_all(Path(temporary))
        pack(Path(temporary), HERE / VERSION / "programs.tar.gz")
