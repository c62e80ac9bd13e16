"""Writes ``VERSION/programs.tar.gz``: the files of a user who followed that release's documentation.

``programs`` holds the Python programs of the pages, and the examples; ``raftkit-…`` are packages as ``raftkit
plugins new`` wrote them; ``tutorial`` is one of them as the tutorial changes it.
"""

from __future__ import annotations

import re
import shutil
import tempfile
from pathlib import Path

import clean_commands
from archives import pack
from old_version import unpack

NEEDS_SERVERS = "web-frameworks.md"
"""The only page whose programs cannot run by themselves."""
PACKAGES = {"shelf": "storage", "wire": "network", "ledger": "state-machine"}
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
SAVED = re.compile(r"[Ss]ave\s+this\s+as\s+`(\w+\.py)`:\s*" + BLOCK.pattern, BLOCK.flags)
HUNK = re.compile(r"((?:^-.*\n)+)((?:^\+.*\n)*)", re.MULTILINE)


def export_docs(commit: str, folder: Path) -> Path:
    """Write the commit's ``docs`` into ``folder``, and return their path."""
    return unpack(folder, commit, ["docs"]) / "docs"


def write_programs(docs: Path, programs: Path) -> None:
    """A program is named after its page's whole path, because pages in two folders may have the same name."""
    shutil.copytree(docs / "examples", programs)
    for page in sorted(docs.rglob("*.md")):
        if page.name == NEEDS_SERVERS:
            continue
        for name, text in SAVED.findall(page.read_text()):
            (programs / name).write_text(text)
        stem = "_".join(page.relative_to(docs).with_suffix("").parts).replace("-", "_")
        for number, text in enumerate(BLOCK.findall(page.read_text()), start=1):
            name = f"{stem}_{number}.py"
            (programs / (f"test_{name}" if "def test_" in text else name)).write_text(text)


def write_all(python: Path, docs: Path, folder: Path) -> None:
    write_programs(docs, folder / "programs")
    for name, kind in PACKAGES.items():
        words = ("plugins", "new", kind, name, "--dir", folder)
        clean_commands.run(python, "-m", "raftkit_cli", *words, cwd=folder, seconds=60)
    follow_tutorial(docs, Path(shutil.copytree(folder / "raftkit-shelf", folder / "tutorial")))


def follow_tutorial(docs: Path, package: Path) -> None:
    """Give the storage an option, a check for ``raftkit doctor``, and tests of their own."""
    example = docs / "examples" / "shelf"
    shutil.copytree(example, package, dirs_exist_ok=True)
    diff = (example / "log_storage.diff").read_text()
    storage = package / "src" / "raftkit_shelf" / "log_storage.py"
    text = storage.read_text()
    for hunk in HUNK.findall(diff):
        before, after = ("".join(line[1:] for line in part.splitlines(keepends=True)) for part in hunk)
        assert text.count(before) == 1, before
        text = text.replace(before, after)
    storage.write_text(text)


def record(python: Path, docs: Path, archive: Path) -> None:
    """``python`` has the release whose manual is in ``docs``."""
    with tempfile.TemporaryDirectory() as written:
        write_all(python, docs, Path(written))
        pack(Path(written), archive)
