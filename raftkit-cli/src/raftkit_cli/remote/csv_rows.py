"""Reads CSV with a header, as PostgreSQL and spreadsheets write it. The type of its field decides what a cell means."""

from __future__ import annotations

import base64
import csv
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, dropwhile
from typing import Any, BinaryIO, NamedTuple

from raftkit_cli.remote.arguments import Number, Schema, choices_at, kind_of, may_describe, parse_json
from raftkit_core.util.text_files import LINE_BYTES_MAX, lines_of

_DELIMITERS = ",;\t|"
_TRUTH = dict.fromkeys(("true", "t", "yes", "1"), True) | dict.fromkeys(("false", "f", "no", "0"), False)
_NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?", re.ASCII)
_THOUSANDS = re.compile(r"[-+]?[1-9]\d{0,2}[.,]\d{3}")
_TIMES = {"date": r"\d{4}-\d\d-\d\d", "date-time": r"\d{4}-\d\d-\d\d", "time": r"\d?\d:\d\d"}
"""How such a value must begin. pydantic would read a spreadsheet's serial number as seconds since 1970."""
_WANTED = {
    "integer": "a whole number such as 1234",
    "number": "a number such as 1234.5",
    "decimal": "a number such as 1234.5",
    "boolean": "true or false",
    "array": "a JSON array",
    "object": "a JSON object",
    "date": "a date such as 2030-01-02",
    "date-time": "a time such as 2030-01-02 09:30:00",
    "time": "a time such as 09:30:00",
    "null": "an empty cell",
}


class _Cell(NamedTuple):
    text: str
    is_quoted: bool


class CsvRows:
    """Reads records of one of the types ``choices``. All errors are ValueErrors."""

    def __init__(self, choices: Sequence[Schema], definitions: Mapping[str, Schema]) -> None:
        self._records = [each for each in choices if "properties" in each]
        if not self._records:
            raise ValueError("CSV needs rows with named fields, such as dataclasses")
        self._definitions = definitions
        self._delimiter = ","
        self._quotes_all = False
        """Whether the writer quotes without need, so that its quotes do not tell an empty text from NULL."""

    def read(self, stream: BinaryIO, first: int) -> Iterator[tuple[int, Any]]:
        """Yield each row from the line ``first`` on as JSON-like data, after the number of its first line."""
        names = None
        for number, cells in self._split(stream):
            try:
                if names is None:
                    names = self._names([cell.text.rstrip() for cell in cells])
                    header = cells
                    self._quotes_all = all(cell.is_quoted for cell in header)
                elif cells == header:
                    raise ValueError("it repeats the header")
                elif number >= first:
                    yield number, self._row(names, cells)
            except ValueError as error:
                raise ValueError(f"line {number}: {error}") from None

    def _split(self, stream: BinaryIO) -> Iterator[tuple[int, list[_Cell]]]:
        """Yield the rows that are not empty."""
        lines = dropwhile(lambda line: not line[1].strip(), lines_of(stream, is_exact=True))
        if (header := next(lines, None)) is None:
            return
        self._delimiter = max(_DELIMITERS, key=header[1].count)
        taken: dict[int, str] = {}
        """The lines of the current row, by their numbers."""
        texts = (taken.setdefault(*line) for line in chain([header], lines))
        csv.field_size_limit(LINE_BYTES_MAX)
        try:
            for row in csv.reader(texts, delimiter=self._delimiter, strict=True):
                cells = list(_cells(row, "".join(taken.values())))
                if any(map(str.strip, row)) or (len(cells) == 1 and cells[0].is_quoted):
                    yield min(taken), cells
                taken.clear()
        except csv.Error as error:
            raise ValueError(f"line {min(taken)}: it is not valid CSV ({error}); check its quotes") from None

    def _names(self, header: list[str]) -> list[str]:
        """Return the field of each column; "" for a column without a name."""
        fields = list(dict.fromkeys(name for each in self._records for name in each["properties"]))
        by_case = {_folded(name): name for name in fields}
        names = [text if text in fields else by_case.get(_folded(text), text) for text in header]
        takes_others = any(each.get("additionalProperties") for each in self._records) and set(names) & set(fields)
        for name in filter(None, names):
            if name not in fields and not takes_others:
                raise ValueError(f"the header has {name[:60]!r}, which is none of the fields {', '.join(fields)}")
            if names.count(name) > 1:
                raise ValueError(f"the header has {name[:60]!r} twice")
        return names

    def _row(self, names: list[str], cells: list[_Cell]) -> dict[str, Any]:
        if len(cells) != len(names):
            found = f"only the cell {cells[0].text[:60]!r}" if len(cells) == 1 else f"{len(cells)} cells"
            raise ValueError(f"it has {found}, and the header has {len(names)}")
        records = self._records
        if len(records) > 1:
            texts = {name: cell.text for name, cell in zip(names, cells, strict=True)}
            records = [each for each in records if may_describe(each, texts)] or records
        row: dict[str, Any] = {}
        for name, cell in zip(names, cells, strict=True):
            choices = choices_at(name, records, self._definitions)
            if cell.text and not name:
                raise ValueError(f"{cell.text[:60]!r} is in a column without a name")
            if cell.text:
                row[name] = self._value(name, cell.text, choices or [{}])
                continue
            may_be_none = any(kind_of(each) in ("null", "any") for each in choices)
            if any(map(_may_be_empty, choices)) and ((cell.is_quoted and not self._quotes_all) or not may_be_none):
                row[name] = ""
            elif may_be_none:
                row[name] = None
            elif all(name in each.get("required", ()) for each in records):
                raise ValueError(f"{name} is empty, and has no default")
        return row

    def _value(self, name: str, text: str, choices: Sequence[Schema]) -> Any:
        """If both text and another type fit, the other type wins."""
        kinds = set(map(kind_of, choices))
        word = text.strip()
        if kinds & {"integer", "number", "decimal"}:
            if self._delimiter == ";":  # spreadsheets choose it where the decimal mark is a comma
                if _THOUSANDS.fullmatch(word):
                    raise ValueError(f"{name}: {word!r} may have a thousands separator; write more or fewer decimals")
                word = word.replace(",", ".")
            if (whole := re.fullmatch(r"([-+]?\d{1,99})(\.00?)?", word, re.ASCII)) and not (
                whole[2] and kinds & {"number", "decimal"}
            ):
                return int(whole[1])
            if kinds & {"number", "decimal"} and _NUMBER.fullmatch(word):
                return Number(word)
        if "boolean" in kinds and word.lower() in _TRUTH:
            return _TRUTH[word.lower()]
        if {"[": "array", "{": "object"}.get(word[:1]) in kinds:
            try:
                return parse_json(text, Number)
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None
        for choice in (each for each in choices if kind_of(each) in ("string", "any")):
            if (start := _TIMES.get(_format_of(choice))) is None:
                is_hex = choice.get("contentEncoding") == "base64" and word.startswith("\\x")  # PostgreSQL's bytea
                return base64.b64encode(bytes.fromhex(word[2:])).decode() if is_hex else text
            if re.match(start, word):
                return _with_full_time(word)
        wanted = dict.fromkeys(_WANTED.get(_format_of(each)) or _WANTED[kind_of(each)] for each in choices)
        advice = f"; in PostgreSQL, select to_json({name}) as {name}" if "array" in kinds and word[:1] == "{" else ""
        raise ValueError(f"{name} must be {' or '.join(wanted)}, not {text[:60]!r}{advice}")


def _folded(name: str) -> str:
    return name.casefold().replace(" ", "_")


def _cells(row: list[str], source: str) -> Iterator[_Cell]:
    """Find the quotes in the ``source`` of a row. PostgreSQL writes NULL as nothing, and an empty text as ``""``."""
    position = 0
    for text in row:
        is_quoted = source.startswith('"', position)
        yield _Cell(text, is_quoted)
        position += len(text) + 1 + (2 + text.count('"') if is_quoted else 0)


def _with_full_time(word: str) -> str:
    """Add what spreadsheets omit in ``9:30``, and PostgreSQL in the offset ``+01``."""
    word = re.sub(r"(^| )(?=\d:)", r"\g<1>0", word)
    word = re.sub(r"(^|[ T])\d\d:\d\d(?=$|[-+Z])", r"\g<0>:00", word)
    return re.sub(r"(:[\d.]+[-+]\d\d)$", r"\1:00", word)


def _format_of(choice: Schema) -> str:
    return str(choice.get("format") or choice.get("x-format", ""))


def _may_be_empty(choice: Schema) -> bool:
    return kind_of(choice) in ("string", "any") and not _format_of(choice) and not choice.get("const")
