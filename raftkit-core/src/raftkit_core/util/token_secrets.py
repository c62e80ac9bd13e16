"""Makes the secret of an access token, and refuses a secret that is given in place of its file."""

import os
import re
import secrets
from pathlib import Path

from raftkit_core.errors import ConfigError
from raftkit_core.util.passwords import PEM, TOKEN

PREFIX = "raftkit_"
"""Start of every token, so that scanners for leaked secrets find them."""


class Hidden(str):
    """Text that ``repr`` hides, because error trackers report the local variables of every frame."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "'***'"


def hidden(token: str | None) -> str | None:
    """Raises nothing, so that a caller can replace its argument before any error has a traceback."""
    return Hidden(token) if isinstance(token, str) else token


def new_secret() -> str:
    return PREFIX + secrets.token_urlsafe(32)


def refuse_secret_as_path(path: Path | str, setting: str) -> None:
    """Check that ``path`` is a file's name, and not an access token or a private key, which a later message would show.

    Raises: ConfigError, which names ``setting``.
    """
    for pattern, what in (TOKEN, "a token"), (PEM, "a key or certificate"):
        if re.search(pattern, str(path)) and not os.path.exists(str(path)):
            raise ConfigError(
                f"{setting} takes the name of a file, but got {what} itself", hint="name the file that contains it"
            )


def refuse_cluster_secret_as_path(path: Path | str, setting: str, base: Path = Path()) -> None:
    """The same for a cluster's secret: a long name without an extension, below no folder that exists. Use it only if
    the file must exist, because a new one may be named so."""
    is_in_a_folder = any(os.path.isdir(base / folder) for folder in Path(path).parents if folder.name)
    if re.fullmatch(r"[^.]{32,}", str(path)) and not is_in_a_folder and not os.path.exists(base / path):
        raise ConfigError(
            f"{setting} takes the name of a file, but there is none, and this looks like a secret",
            hint="name a file, and create its folder; a cluster's secret goes into RAFTKIT_SECRET, or secret=",
        )


__all__ = ["refuse_secret_as_path"]
