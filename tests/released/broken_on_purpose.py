"""What worked with the newest release, and is broken on purpose. ``broken_on_purpose.toml`` lists it."""

import re
import tomllib
from pathlib import Path

BREAKS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8")).get("break", [])


def patterns(kind):
    return [pattern for each in BREAKS for pattern in each.get(kind, ())]


def is_listed(kind, text):
    return any(re.search(pattern, text) for pattern in patterns(kind))


def check(kind, problems):
    """Assert that all ``problems`` are listed, and that no pattern is in vain."""
    unlisted = [each for each in problems if not is_listed(kind, each)]
    assert not unlisted, "\n".join(unlisted)
    in_vain = [pattern for pattern in patterns(kind) if not any(re.search(pattern, each) for each in problems)]
    assert not in_vain, in_vain
