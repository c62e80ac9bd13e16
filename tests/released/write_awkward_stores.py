"""Writes ``pythons/VERSION-on-PYTHON.tar.gz``: the stores of ``awkward_values.py``, by a release on some Python.

    uv run python tests/released/write_awkward_stores.py 0.1.24 /usr/bin/python3.15

Add an archive when raftkit begins to support a version of Python.
"""

import shutil
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent / "support"))
import clean_commands  # noqa: E402 (these need the folder above on the path)
from archives import pack  # noqa: E402
from awkward_values import STORES  # noqa: E402
from old_version import RELEASES, STEP_S, install  # noqa: E402
from write_stores import PLACE  # noqa: E402


def record(version, interpreter, scratch):
    python = install(scratch, RELEASES[version], interpreter)
    minor = clean_commands.run(python, "-c", "import sys; print(*sys.version_info[:2], sep='.')", cwd=HERE, seconds=60)
    shutil.rmtree(PLACE, ignore_errors=True)
    for name in STORES:
        clean_commands.run(python, "awkward_values.py", name, PLACE / name, cwd=HERE, seconds=STEP_S)
    pack(PLACE, HERE / "pythons" / f"{version}-on-{minor.strip()}.tar.gz")
    shutil.rmtree(PLACE)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        record(*sys.argv[1:], Path(folder))
