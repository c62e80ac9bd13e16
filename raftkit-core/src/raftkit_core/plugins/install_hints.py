"""Hints that say how to install a package.

The hints install raftkit's packages from source or git, never by name. The project owns no name on the package index,
so pip could otherwise install a stranger's package.
"""

import re
from itertools import chain

from raftkit_core.plugins.registry import PUBLISHED
from raftkit_core.util.upgrade_hints import install_hint as install_hint

_OWN_DISTRIBUTIONS = {"raftkit-cli", *(name for by_scheme in PUBLISHED.values() for name in by_scheme.values())}


def reinstall_hint(distribution: str) -> str:
    """Return a hint on how to reinstall a broken package, which may be one of raftkit's or a third party's."""
    return (
        install_hint(distribution)
        if distribution in _OWN_DISTRIBUTIONS
        else f"reinstall {distribution} from where you got it"
    )


def merged_install_hints(hints: list[str]) -> str | None:
    """Merge ``hints`` into one install command. Returns None if any of them did not come from :func:`install_hint`."""
    names = [re.findall(r"(?: \./|#subdirectory=)([\w\[\]-]+)", hint) for hint in hints]
    return install_hint(*chain(*names)) if hints == [install_hint(*each) for each in names] else None
