"""What the secret of an access token looks like."""

from __future__ import annotations

import re
import secrets
from pathlib import Path

from raftkit_core.errors import ConfigError

PREFIX = "raftkit_"
"""Start of every token, so that scanners for leaked secrets find them."""


def new_secret() -> str:
    return PREFIX + secrets.token_urlsafe(32)


def refuse_secret_as_path(path: Path | str, setting: str) -> None:
    """Check that ``path`` is a file's name and not a token's secret, which a later message would show.

    Raises: ConfigError, which names ``setting``.
    """
    if re.fullmatch(PREFIX + r"[\w-]{43}", str(path).strip()) and not Path(path).exists():
        raise ConfigError(
            f"{setting} takes the name of a file, but got a token itself", hint="name the file that contains the token"
        )
