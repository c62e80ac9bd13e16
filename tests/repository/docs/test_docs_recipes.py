"""The ready-made parts of docs/guides/timers.md: every block and example passes ``mypy --strict``."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from repository.docs.machines import section
from repository.docs.test_docs_python import EXAMPLES

PAGE = section("guides/timers.md", "Ready-made parts")
MAILER, *OTHERS = re.findall(r"^```python\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)
OTHERS += [(EXAMPLES / name).read_text() for name in ("test_ledger.py", "test_own_part.py")]


@pytest.mark.process
@pytest.mark.timeout(600)
def test_the_blocks_pass_strict_mypy_and_keep_the_type_of_the_items(tmp_path: Path) -> None:
    wrong = MAILER.replace('put("ann@example.org")', "put(1)  # type: ignore[arg-type]")
    wrong = wrong.replace("job.item), concurrency=4)", "job.item + 1))  # type: ignore[operator]")
    assert wrong.count("type: ignore") == 2
    programs = {"mailer": MAILER, "wrong": wrong, **{f"block{number}": text for number, text in enumerate(OTHERS)}}
    for name, text in programs.items():
        (tmp_path / f"{name}.py").write_text(text)
    done = subprocess.run([sys.executable, "-m", "mypy", "--strict", "."], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
