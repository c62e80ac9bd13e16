"""Splits a line as ``shlex.split`` does, in linear time: ``shlex`` needs minutes for a word of some megabytes."""

import re

_PART = re.compile(
    r"""(?P<gap>[ \t\r\n]+) | (?P<plain>[^ \t\r\n'"\\]+) | \\(?P<escaped>.) | '(?P<single>[^']*)'
    | "(?P<double>(?:[^"\\]++|\\.)*+)" | (?P<unclosed>.)""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPE = re.compile(r"""\\(["\\])""")


def split_words(line: str) -> list[str]:
    """Split ``line`` into words as a shell does. Raises: ValueError if a quotation or an escape is not complete."""
    words: list[list[str]] = [[]]
    for part in _PART.finditer(line):
        kind = str(part.lastgroup)
        if kind == "unclosed":
            raise ValueError("No escaped character" if part[0] == "\\" else "No closing quotation")
        if kind == "gap":
            words.append([])
        else:
            words[-1].append(_ESCAPE.sub(r"\1", part[kind]) if kind == "double" else part[kind])
    return ["".join(parts) for parts in words if parts]
