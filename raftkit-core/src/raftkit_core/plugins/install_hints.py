"""Hints that say how to install a package.

They never name one of raftkit's packages to pip: the project owns no name on the package index, so pip could choose a
stranger's package. They name folders of the source instead.
"""

from __future__ import annotations

from raftkit_core.plugins.registry import PUBLISHED

_OURS = {"raftkit-cli", *(name for by_scheme in PUBLISHED.values() for name in by_scheme.values())}
_PREFIX = "in raftkit's source folder: pip install "


def install_hint(*distributions: str) -> str:
    """The command that installs these packages of raftkit, with the raftkit-core that they need."""
    return _PREFIX + " ".join(f"./{name}" for name in dict.fromkeys(("raftkit-core", *distributions)))


def reinstall_hint(distribution: str) -> str:
    """What to do about a broken package, raftkit's own or another's."""
    return install_hint(distribution) if distribution in _OURS else f"reinstall {distribution} from where you got it"


def merged_install_hints(hints: list[str]) -> str | None:
    """One hint for all, or None if one of them is not from :func:`install_hint`."""
    if not all(hint.startswith(_PREFIX) and ";" not in hint for hint in hints):
        return None
    return install_hint(*(word.removeprefix("./") for hint in hints for word in hint.removeprefix(_PREFIX).split()))
