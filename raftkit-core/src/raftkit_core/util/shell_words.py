"""Quotes the paths, names and URLs in the commands that hints suggest."""

import re
import sys
from collections.abc import Iterable

_PLAIN = re.compile(r"[\w@%+:,./-][\w@%+=:,./-]*")
_PLAIN_ON_WINDOWS = re.compile(r"[\w+=:,./\\~-]+")


def shell_word(value: object) -> str:
    """Return ``value`` as one argument for sh, bash, zsh and fish; on Windows, for cmd and PowerShell."""
    text = str(value)
    if sys.platform == "win32":
        escaped = re.sub("[$`]", r"`\g<0>", text).replace('"', '""')
        return text if _PLAIN_ON_WINDOWS.fullmatch(text) else f'"{escaped}"'
    else:
        # Unlike shlex.quote, leave no backslash within the quotation marks: fish takes it for an escape there.
        return text if _PLAIN.fullmatch(text) else "'" + re.sub(r"['\\]", r"'\\\g<0>'", text) + "'"


def shell_command(words: Iterable[object]) -> str:
    return " ".join(map(shell_word, words))
