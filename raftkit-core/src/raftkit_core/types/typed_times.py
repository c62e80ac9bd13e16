"""Dates and times as people type them."""

import re

_WITHOUT_SECONDS = re.compile(r"((?:\d{4}-\d\d-\d\d[Tt ])?\d\d:\d\d)([Zz]|[-+]\d\d:?\d\d)?", re.ASCII)
_NUMBER = re.compile(r"[-+]?\d+(\.\d*)?([eE][-+]?\d+)?", re.ASCII)
_UNIX_SECONDS = (365 * 86400, 1e10)
"""From 1971 to 2286. Serial numbers of spreadsheets, Julian days and 20300102 are below that."""
_UNIX_MILLISECONDS = (3e11, 1e13)
"""From 1979 to 2286. 203001020930 is below that, and 20300102093000 above."""


def with_seconds(text: str) -> str:
    """Complete a time such as ``2031-05-06T09:30`` or ``09:30``, as a browser's form sends it. Other text stays."""
    found = _WITHOUT_SECONDS.fullmatch(text)
    return text if found is None else f"{found[1]}:00{found[2] or ''}"


def refuse_unlikely_number(value: object, name: str, *, is_clock: bool) -> None:
    """The command line's rule for a datetime or a time, because pydantic reads any number as Unix time, or as seconds
    since midnight. Raises: ValueError if ``value`` is a number that is unlikely to mean that."""
    if not isinstance(value, int | float | str) or not _NUMBER.fullmatch(text := str(value)):
        return
    size = abs(float(text))
    is_unix_time = not size or any(low <= size < high for low, high in (_UNIX_SECONDS, _UNIX_MILLISECONDS))
    if is_clock or not is_unix_time:
        example = "09:30:00" if is_clock else "2030-01-02 09:30:00"
        raise ValueError(f"{name} must be a time such as {example}, not the number {text[:60]}")
