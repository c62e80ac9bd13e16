"""Every Python block of README.md and ``docs/``, and every example, runs.

Each runs in a process and folder of its own, and fixed ports are replaced by free ones. A file that a page tells the
reader to save is available to all blocks. A block with tests runs under pytest. A block that takes a node's name runs
as three processes. A block that has a client but no node runs against a node that the test starts. A block that cannot
run here says so, and why, in the line above it: ``*Not run by the tests: …*``. ``tests/suites/frameworks`` runs those
of ``guides/web-frameworks.md``, and ``test_docs_one_secret.py`` those of ``guides/ship.md``.
"""

import re
import shutil
import textwrap
from functools import cache
from pathlib import Path

import pytest

from repository.docs.page_programs import run_as_described, run_three, with_free_ports

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
EXAMPLES = ROOT / "docs" / "examples"
FENCE = re.compile(r"^(?P<indent> *)```(?P<language>\w*)\n(?P<body>.*?)^(?P=indent)```$", re.DOTALL | re.MULTILINE)
NOT_RUN = re.compile(r"\*Not run by the tests: .+\*\s*\Z")
SAVED = re.compile(r"[Ss]ave\s+this\s+as\s+`(\w+\.py)`:\s*\Z")


def pages() -> list[Path]:
    return [
        ROOT / "README.md",
        ROOT / "ARCHITECTURE.md",
        ROOT / "CONTRIBUTING.md",
        *sorted(ROOT.glob("raftkit-*/README.md")),
        *sorted((ROOT / "docs").rglob("*.md")),
    ]


def paragraph_before(block: re.Match[str]) -> str:
    return block.string[: block.start()].rstrip().rpartition("\n\n")[2]


def blocks(language: str) -> list[tuple[str, str]]:
    """``(page:line, text)`` of every fenced block in ``language``."""
    found = []
    for page in pages():
        text = page.read_text() if page.name not in ("web-frameworks.md", "ship.md") else ""
        for match in FENCE.finditer(text):
            if match["language"] == language and not NOT_RUN.search(paragraph_before(match)):
                line = text.count("\n", 0, match.start()) + 1
                found.append((f"{page.relative_to(ROOT).as_posix()}:{line}", textwrap.dedent(match["body"])))
    return found


@cache
def saved_files() -> dict[str, str]:
    """The contents of the files that the pages tell the reader to save, by file name."""
    texts = [page.read_text() for page in pages()]
    found = [(SAVED.search(paragraph_before(match)), match) for text in texts for match in FENCE.finditer(text)]
    return {name[1]: textwrap.dedent(match["body"]) for name, match in found if name is not None}


@pytest.fixture(autouse=True)
def _modules(tmp_path: Path) -> None:
    shutil.copytree(EXAMPLES, tmp_path, dirs_exist_ok=True)
    for name, text in saved_files().items():
        (tmp_path / name).write_text(text)


PYTHON = blocks("python")
(QUICKSTART,) = [block for block in PYTHON if block[0].startswith("docs/start/quickstart.md")]
RUN_ONCE = [block for block in PYTHON if block is not QUICKSTART]


@pytest.mark.parametrize("program", [text for _, text in RUN_ONCE], ids=[where for where, _ in RUN_ONCE])
@pytest.mark.thorough(unless=r"^docs/plugins/services\.md:11$")
def test_the_block_runs(program: str, tmp_path: Path) -> None:
    run_as_described(program, tmp_path)


@pytest.mark.thorough
def test_the_program_of_the_quickstart_counts_on_after_a_restart(tmp_path: Path) -> None:
    program = with_free_ports(QUICKSTART[1])
    for counts in ((10, 20, 30), (40, 50, 60)):
        lines = run_three(program, tmp_path)
        assert sorted(line.partition(" ")[2] for line in lines) == [f"counts {each} bolts\n" for each in counts]
