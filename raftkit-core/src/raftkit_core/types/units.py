"""Parses durations and sizes such as ``250ms``, ``5s``, ``2m``, ``64MiB``."""

import re

_QUANTITY = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([A-Za-z]*)\s*\Z", re.ASCII)
_TERM = re.compile(r"\d+(?:\.\d+)?[A-Za-z]+", re.ASCII)

MILLISECONDS = {"ms": 1, "s": 1000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}

BYTES = {
    "b": 1,
    "kib": 1024,
    "mib": 1024**2,
    "gib": 1024**3,
    "kb": 1000,
    "mb": 1000**2,
    "gb": 1000**3,
}
"""Binary and decimal units; letter case does not matter."""


class MonthsOrMinutes(ValueError):
    """A duration has a capital M, which systemd reads as months, and others as minutes."""


def parse_duration_ms(text: str | int) -> int:
    """Whole milliseconds of ``250ms``, ``1.5s``, ``2m``, ``1h30m``, ``7d``. A number without a unit is in milliseconds.

    Raises:
        ValueError: no duration, negative, or not a whole number of milliseconds.
    """
    expected = "a duration like 250ms, 5s or 2m, or an integer of milliseconds"
    return sum(_whole(term, MILLISECONDS, "ms", expected) for term in _terms(text))


def parse_duration_s(text: str) -> float:
    """Seconds of ``250ms``, ``1.5s``, ``2m``, ``1h30m``, ``7d``. A number without a unit is in seconds.

    Raises:
        ValueError: no duration, or negative.
    """
    expected = "a duration like 250ms, 5s or 2m, or a number of seconds"
    terms = (_quantity(term, MILLISECONDS, "s", expected) for term in _terms(text))
    return sum(amount / (scale * 1000) for amount, scale in terms)


def parse_size_bytes(text: str | int) -> int:
    """Whole bytes of ``64MiB``, ``1.5GiB``, ``500kB``. A number without a unit is in bytes.

    Raises:
        ValueError: no size, negative, or not a whole number of bytes.
    """
    return _whole(text, BYTES, "b", "a size like 512KiB or 64MiB, or an integer of bytes")


def size_text(size: int) -> str:
    """Format ``size`` exactly, such as ``1MiB`` for 1048576. :func:`parse_size_bytes` is the inverse."""
    unit = next((unit for unit in ("GiB", "MiB", "KiB") if size and size % BYTES[unit.lower()] == 0), None)
    return str(size) if unit is None else f"{size // BYTES[unit.lower()]}{unit}"


def human_bytes(count: int) -> str:
    """A rounded size for people: ``96 KiB``."""
    size = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1024:
            return f"{size:.0f} {unit}" if unit == "B" or size >= 10 else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"


def _terms(text: str | int) -> list[str | int]:
    """Split a duration such as ``1h30m`` into its terms. Anything else is one term."""
    if not isinstance(text, str):
        return [text]
    terms: list[str | int] = []
    end = 0
    while (term := _TERM.match(text, end)) is not None and term[0].lstrip("0123456789.").lower() in MILLISECONDS:
        terms.append(term[0])
        end = term.end()
    return terms if terms and end == len(text) else [text]


def _whole(text: str | int, units: dict[str, int], default_unit: str, expected: str) -> int:
    amount, scale = _quantity(text, units, default_unit, expected)
    if amount % scale:
        raise ValueError(f"expected {expected}, got {text!r}")
    return amount // scale


def _quantity(text: object, units: dict[str, int], default_unit: str, expected: str) -> tuple[int, int]:
    """Parse ``text`` to a (numerator, denominator) pair in the smallest unit. A fraction is used because floats are
    inexact for some sizes. Raises: ValueError."""
    if isinstance(text, int) and not isinstance(text, bool) and text >= 0:
        return text * units[default_unit], 1
    match = _QUANTITY.match(text) if isinstance(text, str) else None
    unit = None if match is None else units.get(match[2].lower() or default_unit)
    if match is not None and match[2] == "M" and units is MILLISECONDS:
        raise MonthsOrMinutes(f"{text} could be months or minutes: write m for minutes, or days, as in 180d")
    if match is None or unit is None:
        raise ValueError(f"expected {expected}, got {text!r}")
    whole, _, fraction = match[1].partition(".")
    return int(whole + fraction) * unit, 10 ** len(fraction)
