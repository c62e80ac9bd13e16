"""Records a commit as the newest release, and begins the next version.

    uv run python tests/released/record_release.py [COMMIT]

The release is installed from git, and writes its own interface, stores and formats. The interface, programs and frames
of the release before it are deleted, because only the newest one's must keep working. If a step fails, take back its
changes with git before you run it again.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

HERE = Path(__file__).parent
SUPPORT = HERE.parent / "support"
sys.path.insert(0, str(SUPPORT))
import clean_commands  # noqa: E402 (these need the folder above on the path)
import write_programs  # noqa: E402
from old_version import NEWEST, PACKAGES, RELEASES, RELEASES_FILE, ROOT, STEP_S, install, unpack  # noqa: E402

WRITERS = ("write_stores_on_segments.py", "write_formats.py", "write_exports.py", "write_frames.py")
"""In this order, because the frames are recorded on the stores."""
ONLY_OF_THE_NEWEST = ("{}/python.txt", "{}/commands.txt", "{}/http.json", "{}/programs.tar.gz")
PROTOCOL_FILE = "raftkit-core/src/raftkit_core/types/ids.py"


def git(*words):
    return subprocess.check_output(["git", *words], cwd=ROOT, text=True).strip()


def write_files(commit, version, scratch):
    python = install(scratch, commit)
    source = unpack(scratch / "source", commit, ["docs", "tests/repository"])
    for words in [("interface.py", source), *([name] for name in WRITERS)]:
        print(f"running {words[0]}", flush=True)
        clean_commands.run(python, *words, cwd=HERE, seconds=STEP_S, PYTHONPATH=str(SUPPORT))
    write_programs.record(python, source / "docs", HERE / version / "programs.tar.gz")


def forget(version):
    """Delete what only the newest release needs. Frames must go before the next are written, or equal ones would not
    be recorded again."""
    for pattern in ONLY_OF_THE_NEWEST:
        (HERE / pattern.format(version)).unlink()
    (HERE / "golden" / version / "direct-frames.json").unlink()
    edit(HERE / "broken_on_purpose.toml", r"(?s)\n\[\[break\]\].*|\Z", "")


def begin_next(root, version, protocol):
    """Give the checkout in ``root`` the version after ``version``, whose peers speak ``protocol``. Return it."""
    series, _, number = version.rpartition(".")
    following = f"{series}.{int(number) + 1}"
    for package in PACKAGES:
        edit(root / package / "pyproject.toml", rf'(?<=["=]){re.escape(version)}"', f'{following}"')
    edit(root / PROTOCOL_FILE, r"(?m)^PROTOCOL_MIN = \d+$", f"PROTOCOL_MIN = {protocol}")
    edit(root / PROTOCOL_FILE, r"(?m)^PROTOCOL_MAX = \d+$", f"PROTOCOL_MAX = {protocol + 1}")
    edit(root / "CHANGELOG.md", rf"(?m)^## {re.escape(version)}$", f"## {following}\n\n## {version}")
    return following


def edit(path, pattern, replacement):
    text, count = re.subn(pattern, replacement, path.read_text(encoding="utf-8"))
    assert count, f"{path} has no {pattern}"
    path.write_text(text, encoding="utf-8", newline="\n")


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("commit", nargs="?", default="HEAD")
    commit = git("rev-parse", f"{parser.parse_args().commit}^{{commit}}")
    version = tomllib.loads(git("show", f"{commit}:raftkit-core/pyproject.toml"))["project"]["version"]
    if version in RELEASES:
        parser.error(f"{version} is recorded already")
    if shutil.which("uv") is None:
        parser.error("needs uv on PATH")
    protocol = int(re.search(r"(?m)^PROTOCOL_MAX = (\d+)$", git("show", f"{commit}:{PROTOCOL_FILE}"))[1])

    forget(NEWEST)
    with tempfile.TemporaryDirectory() as scratch:
        write_files(commit, version, Path(scratch))
    edit(RELEASES_FILE, r"\Z", f'"{version}" = "{commit}"\n')
    print(f"Recorded {version}, and began {begin_next(ROOT, version, protocol)}.")


if __name__ == "__main__":
    main()
