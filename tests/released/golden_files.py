"""The files in ``golden/VERSION``. A release has a file only if it differs from that of the release before."""

import json
from importlib.metadata import version
from pathlib import Path

GOLDEN = Path(__file__).with_name("golden")


def _numbers(release):
    return tuple(map(int, release.split(".")))


def recorded(release, name):
    """Return the content of the newest file ``name`` up to ``release``."""
    paths = {_numbers(path.parent.name): path for path in GOLDEN.glob(f"*/{name}.json")}
    return json.loads(paths[max(each for each in paths if each <= _numbers(release))].read_text())


def record(name, content):
    """Write a file for the installed release, if its content is new."""
    release, text = version("raftkit-core"), json.dumps(content, indent=1) + "\n"
    if not any(GOLDEN.glob(f"*/{name}.json")) or text != json.dumps(recorded(release, name), indent=1) + "\n":
        (GOLDEN / release).mkdir(exist_ok=True)
        (GOLDEN / release / f"{name}.json").write_text(text)
