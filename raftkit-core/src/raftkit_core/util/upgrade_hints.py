"""Hints that name the package to upgrade when an adapter lacks a feature."""

import json
import sys

from raftkit_core.util.shell_words import shell_word

ENVIRONMENT = f"the environment {sys.prefix}"
"""After ``uv tool install`` or pipx, this is not the one in which the user's ``pip`` installs."""
INSTALL_PREFIX = f"for {ENVIRONMENT}, in raftkit's source folder: pip install "
_OUR_ADAPTERS = ("raftkit-http", "raftkit-redis", "raftkit-sqlite")


def install_hint(*distributions: str) -> str:
    """The command that installs these packages of raftkit from where raftkit-core has come."""
    from importlib.metadata import PackageNotFoundError, distribution

    names = dict.fromkeys(("raftkit-core", *distributions))
    try:
        origin = json.loads(distribution("raftkit-core").read_text("direct_url.json") or "{}")
        url = f"git+{origin['url']}@{origin['vcs_info']['commit_id']}"
    except PackageNotFoundError, KeyError, ValueError:
        return INSTALL_PREFIX + " ".join(f"./{name}" for name in names)
    return f"for {ENVIRONMENT}: pip install " + " ".join(shell_word(f"{url}#subdirectory={name}") for name in names)


def upgrade_hint(adapter: object) -> str:
    """Return advice for an ``adapter`` that lacks a feature."""
    package = type(adapter).__module__.partition(".")[0]
    if hint := outdated_hint(package.replace("_", "-")):
        return hint
    if package in ("__main__", "raftkit_core"):
        return f"use an adapter that has this feature instead of {type(adapter).__name__}"
    return f"upgrade the package {package}, if a later release of it has this feature"


def outdated_hint(distribution: str) -> str | None:
    """Return how to upgrade one of raftkit's own adapters; None unless it is older than raftkit-core."""
    from importlib.metadata import PackageNotFoundError, version

    try:
        # An adapter requires at least its own version of the core, so another version is an older one.
        if distribution not in _OUR_ADAPTERS or version(distribution) == version("raftkit-core"):
            return None
    except PackageNotFoundError:
        return None
    return f"upgrade {distribution} {version(distribution)}; {install_hint(distribution)}"


def client_hint(client: object) -> str:
    """Return advice for a cluster client that lacks a feature."""
    is_http = type(client).__module__.startswith("raftkit_http.")
    return upgrade_hint(client) + ("" if is_http else "; or talk to the cluster over http")
