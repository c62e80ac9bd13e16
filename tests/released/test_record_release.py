"""``record_release.py`` can begin the version after the checkout's."""

import shutil
import tomllib
from importlib.metadata import version

from old_version import PACKAGES, ROOT
from record_release import PROTOCOL_FILE, begin_next

from raftkit_core.types.ids import PROTOCOL_MAX


def test_the_next_version_gets_its_numbers_and_its_entry(tmp_path):
    projects = [f"{package}/pyproject.toml" for package in PACKAGES]
    for name in (*projects, PROTOCOL_FILE, "CHANGELOG.md"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    present = version("raftkit-core")
    following = begin_next(tmp_path, present, PROTOCOL_MAX)
    for text in ((tmp_path / name).read_text("utf-8") for name in projects):
        assert (tomllib.loads(text)["project"]["version"], present in text) == (following, False)
    protocols = f"PROTOCOL_MIN = {PROTOCOL_MAX}\nPROTOCOL_MAX = {PROTOCOL_MAX + 1}\n"
    assert protocols in (tmp_path / PROTOCOL_FILE).read_text("utf-8")
    assert f"\n## {following}\n\n## {present}\n" in (tmp_path / "CHANGELOG.md").read_text("utf-8")
