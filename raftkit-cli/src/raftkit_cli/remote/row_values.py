"""Finds the values in a row or an argument that a node would accept, but with another meaning than the user's."""

import base64
import math
import re
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from typing import Any

from raftkit_cli.remote.schemas import Number, Schema, choices_at, format_of, kind_of, may_describe
from raftkit_core.types.typed_times import refuse_unlikely_number

ROW_VALUES_MAX = 1_000_000
"""Limit for the values in a row of JSON, or in a cell with JSON. It is checked before they take memory."""
_JSON_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[][{},]')
_HEXADECIMAL = re.compile(r"0x[0-9a-fA-F]{6,}|(?=.*\d)([0-9a-f]{16,}|[0-9A-F]{16,})", re.ASCII)


class ValueWarnings:
    """Warnings about the input. Each is given once for a field, with the first value that caused it."""

    def __init__(self) -> None:
        self.place = ""
        """The row that is being read, such as "line 3"."""
        self._found: dict[tuple[str, str], str] = {}

    def add(self, field: str, text: str, reason: str) -> None:
        self._found.setdefault((field, reason), f"{self.place}: {field} is {text[:60]!r}, {reason}")

    def warnings(self) -> list[str]:
        return list(self._found.values())


def check_size(text: str, start: int = 0) -> None:
    """Raises: ValueError if the JSON value that begins at ``start`` has too many values in it."""
    if len(text) - start <= ROW_VALUES_MAX or text[start] not in "[{":
        return
    depth = values = 0
    for token in _JSON_TOKEN.finditer(text, start):
        mark = text[token.start()]
        depth += (mark in "[{") - (mark in "]}")
        values += mark in "[{,"
        if not depth:
            return
        if values > ROW_VALUES_MAX:
            raise ValueError(f"it has more than the limit of {ROW_VALUES_MAX:,} values")


class RowValues:
    """Goes through rows of one of the types ``choices``."""

    def __init__(
        self,
        choices: Sequence[Schema],
        definitions: Mapping[str, Schema],
        warnings: ValueWarnings,
        name: str = "the row",
    ) -> None:
        self._root = _Place(name, choices, definitions)
        self._warnings = warnings

    def checked(self, row: Any) -> Any:
        """Return ``row`` with PostgreSQL's hexadecimal bytes in base64. Raises: ValueError."""
        return self._checked(row, self._root)

    def _checked(self, data: Any, place: _Place) -> Any:
        if not place.choices:
            return data
        if type(data) is dict:
            place = place.of_record(data)
            return {name: self._checked(each, place.at(name)) for name, each in data.items()}
        if type(data) is list:
            return [self._checked(each, place.at(at)) for at, each in enumerate(data)]
        if type(data) is Number and "decimal" in place.kinds and _is_printed_float(data):
            advice = "round such values in the export, in SQLite with printf('%.2f', …)"
            self._warnings.add(place.name, data, f"which looks like a printed float and is stored as it is; {advice}")
        if place.takes_bytes and type(data) is str:
            return self._base64(data, place.name)
        if place.time:
            refuse_unlikely_number(data, place.name, is_clock=place.time == "time")
        return data

    def _base64(self, text: str, name: str) -> str:
        if text.startswith("\\x"):  # PostgreSQL's bytea
            try:
                return base64.b64encode(bytes.fromhex(text[2:])).decode()
            except ValueError:
                raise ValueError(f"{name} must have pairs of hexadecimal digits after \\x") from None
        if _HEXADECIMAL.fullmatch(text):
            self._warnings.add(name, text, "which is read as base64; write \\x before hexadecimal digits")
        return text


class _Place:
    """The types that a row, or a value in it, may have. Rows have the same places, so each is worked out once."""

    def __init__(self, name: str, choices: Sequence[Schema], definitions: Mapping[str, Schema]) -> None:
        self.name = name
        self.choices = choices = [each for each in choices if kind_of(each) != "null"]
        self.kinds = set(map(kind_of, choices))
        texts = [each for each in choices if kind_of(each) in ("string", "any")]
        self.takes_bytes = bool(texts) and all(each.get("contentEncoding") == "base64" for each in texts)
        formats = set(map(format_of, choices))
        self.time = min(formats - {"date"}, default="") if formats <= {"date", "date-time", "time"} else ""
        """The format, if a number here can only become a datetime or a time."""
        self._definitions = definitions
        self._fields = {field for each in choices for field in each.get("properties", ())}
        self._positions = max((len(each.get("prefixItems", ())) for each in choices), default=0)
        self._inner: dict[object, _Place] = {}

    def at(self, key: str | int) -> _Place:
        if isinstance(key, int):
            key = min(key, self._positions)
        elif key not in self._fields:
            key = ""
        name = key if isinstance(key, str) and key else self.name
        return self._cached(
            key, name, lambda: [] if self._is_untyped(key) else choices_at(key, self.choices, self._definitions)
        )

    def _is_untyped(self, key: str | int) -> bool:
        """Whether a member of a union takes any value at ``key``."""
        open_ones = (each for each in self.choices if each.get("additionalProperties") is True)
        return isinstance(key, str) and any(key not in each.get("properties", ()) for each in open_ones)

    def of_record(self, record: Mapping[str, Any]) -> _Place:
        """Leave out the members of a union that ``record`` cannot be."""
        if len(self.choices) < 2:
            return self
        members = tuple(at for at, each in enumerate(self.choices) if may_describe(each, record))
        return self._cached(members, self.name, lambda: [self.choices[at] for at in members])

    def _cached(self, key: object, name: str, choices: Callable[[], Sequence[Schema]]) -> _Place:
        if key not in self._inner:
            self._inner[key] = _Place(name, choices(), self._definitions)
        return self._inner[key]


def _is_printed_float(text: str) -> bool:
    """Whether ``text`` is a short number with the rounding error of a float, such as 19.989999999999998436."""
    if len(text) < 17 or not math.isfinite(number := float(text)) or not number:
        return False
    written = Decimal(text)
    binary = Decimal(number)
    short = Decimal(f"{number:.15g}")
    if written == short or binary == short or len(short.normalize().as_tuple().digits) > 12:
        return False
    digits = min(len(written.as_tuple().digits), 18)  # SQLite's further digits are not exact
    return abs(written - binary) <= Decimal(1).scaleb(written.adjusted() + 1 - digits)
