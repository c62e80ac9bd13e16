"""The examples that the guides on replicated classes link to pass, and the excerpts on those pages are literal."""

import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from repository.docs.test_docs_python import EXAMPLES, FENCE, ROOT, saved_files

PAGES = [(ROOT / f"docs/guides/{name}.md").read_text() for name in ("indexes", "timers", "migrations", "data")]
LINKED = sorted({name for page in PAGES for name in re.findall(r"\(\.\./examples/(\w+\.py)\)", page)})


@pytest.mark.slow
@pytest.mark.thorough
def test_the_examples_pass(tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text(saved_files()["library.py"])
    for name in LINKED:
        shutil.copy(EXAMPLES / name, tmp_path)
    words = [sys.executable, "-W", "error", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=150)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "10 passed" in done.stdout


def test_the_excerpts_are_literal() -> None:
    """An excerpt shows methods without their class, so it has less indentation and other blank lines."""
    excerpts = [block["body"] for page in PAGES for block in FENCE.finditer(page) if block["language"] == "py"]
    sources = re.sub(r"\n+", "\n", "".join((EXAMPLES / name).read_text() for name in LINKED))
    assert excerpts
    for each in excerpts:
        assert textwrap.indent(re.sub(r"\n+", "\n", each), "    ") in sources
