"""No page or message tells pip to fetch a raftkit package from the package index, where we do not own the names."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
ARGUMENTS = re.compile(r"\b(?:pip install|pipx install|uv tool install|uv add) ([^`\n]*)")
BY_NAME = re.compile(r"""(?:^|\s)["']?(?:raftkit\b|\$distribution|\{)""")
OUR_FILES = ("dist/*.whl", "dist/raftkit_core-*.whl", "git+")


def selects_by_name(text: str) -> list[str]:
    """Return the install lines in ``text`` that select a raftkit package (or a variable) by name, without pointing to
    our own files."""
    lines = [found.partition("&&")[0] for found in ARGUMENTS.findall(text)]
    return [line for line in lines if BY_NAME.search(line) and not any(files in line for files in OUR_FILES)]


@pytest.mark.parametrize(
    ("arguments", "is_found"),
    [
        ("--find-links dist 'raftkit-cli[all]'", True),
        ("raftkit-sqlite", True),
        ("--upgrade {distribution}", True),
        ("dist/*.whl 'raftkit-cli[all]'", False),
        ("./raftkit-core './raftkit-cli[all]'", False),
        ("uvloop && raftkit demo", False),
    ],
)
def test_a_line_that_selects_by_name_is_recognised(arguments: str, is_found: bool) -> None:
    assert bool(selects_by_name(f"$ pip install {arguments}")) is is_found


@pytest.mark.slow
def test_every_install_line_selects_our_files() -> None:
    patterns = ("README.md", "CONTRIBUTING.md", "docs/**/*.md", "docs/Containerfile", "raftkit-*/README.md")
    files = [path for pattern in (*patterns, "raftkit-*/src/**/*.py", "*/src/**/*.tmpl") for path in ROOT.glob(pattern)]
    assert {str(path): lines for path in files if (lines := selects_by_name(path.read_text()))} == {}
