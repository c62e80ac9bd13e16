"""Hints that say how to install a package.

The hints install raftkit's packages from source folders, never by name. The project owns no name on the package index,
so pip could otherwise install a stranger's package.
"""

from __future__ import annotations

from raftkit_core.plugins.registry import PUBLISHED
from raftkit_core.util.upgrade_hints import INSTALL_PREFIX

_OWN_DISTRIBUTIONS = {"raftkit-cli", *(name for by_scheme in PUBLISHED.values() for name in by_scheme.values())}


def install_hint(*distributions: str) -> str:
    """The command that installs these packages of raftkit, with the raftkit-core that they need."""
    return INSTALL_PREFIX + " ".join(f"./{name}" for name in dict.fromkeys(("raftkit-core", *distributions)))


def reinstall_hint(distribution: str) -> str:
    """Return a hint on how to reinstall a broken package, which may be one of raftkit's or a third party's."""
    return (
        install_hint(distribution)
        if distribution in _OWN_DISTRIBUTIONS
        else f"reinstall {distribution} from where you got it"
    )


def merged_install_hints(hints: list[str]) -> str | None:
    """Merge ``hints`` into one install command. Returns None if any of them did not come from :func:`install_hint`."""
    if not all(hint.startswith(INSTALL_PREFIX) and ";" not in hint for hint in hints):
        return None
    return install_hint(
        *(word.removeprefix("./") for hint in hints for word in hint.removeprefix(INSTALL_PREFIX).split())
    )
