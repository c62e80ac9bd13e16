"""Reads CSV with a header, as PostgreSQL and spreadsheets write it. The type of its field decides what a cell means."""

import csv
import io
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time
from itertools import chain, dropwhile
from typing import Any, BinaryIO, NamedTuple

from raftkit_cli.remote.arguments import parse_json
from raftkit_cli.remote.row_values import ValueWarnings, check_size
from raftkit_cli.remote.schemas import Number, Schema, choices_at, format_of, kind_of, may_describe
from raftkit_core.util.shell_words import shell_word
from raftkit_core.util.text_files import LINE_BYTES_MAX, TooLarge, lines_of

ROW_CELLS_MAX = 65_536
_DELIMITERS = ",;\t|"
_TRUTH = dict.fromkeys(("true", "t", "yes", "1"), True) | dict.fromkeys(("false", "f", "no", "0"), False)
_NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?", re.ASCII)
_THOUSANDS = re.compile(r"[-+]?[1-9]\d{0,2}[.,]\d{3}")
_CODE = re.compile(r"\+|-?0\d")
"""How a phone number or a postal code may begin, which would lose that as a number."""
_SKIP_SPACES = "add --skip-spaces to skip the spaces after each delimiter"
_CLOCK = r"\d\d:\d\d(:\d\d([.,]\d+)?)?($| ?[-+Z])"
_DAY = rf"\d{{4}}-\d\d-\d\d($|[ T_]{_CLOCK})"
_TIME_PATTERNS = {"date": _DAY, "date-time": _DAY, "time": _CLOCK}
"""How such a value must begin. ``fromisoformat`` would also read 12 as noon, and 2030-01-02+01 as one o'clock."""
_FULL_TIME = re.compile(r"([-\d]+[ T])?\d\d:\d\d:\d\d(\.\d+)?(Z|[-+]\d\d:?\d\d)?")
"""It stays as it is: ``fromisoformat`` cuts off digits that a decoder rounds, and a union may keep it as text."""
_WANTED_CELLS = {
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


class CsvOptions(NamedTuple):
    skips_spaces: bool = False
    skipped_columns: Sequence[str] = ()


class _Cell(NamedTuple):
    text: str
    is_quoted: bool


class CsvRows:
    """Reads records of one of the types ``choices``. All errors are ValueErrors."""

    def __init__(
        self, choices: Sequence[Schema], definitions: Mapping[str, Schema], options: CsvOptions, warnings: ValueWarnings
    ) -> None:
        self._records = [each for each in choices if "properties" in each]
        if not self._records:
            raise ValueError("CSV needs rows with named fields, such as dataclasses")
        self._definitions = definitions
        self._options = options
        self._warnings = warnings
        self._delimiter = ","
        self._quotes_all = False
        """Whether the writer quotes without need, so that its quotes do not tell an empty text from NULL."""

    def read(self, stream: BinaryIO, first: int) -> Iterator[tuple[int, Any]]:
        """Yield each row from the line ``first`` on as JSON-like data, after the number of its first line."""
        names = None
        for number, cells in self._split(stream):
            self._warnings.place = f"line {number}"
            try:
                if names is None:
                    names = self._names(cells)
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
        skips_spaces = self._options.skips_spaces
        source = _RowSource(self._delimiter, skips_spaces)
        texts = (source.add(*line) for line in chain([header], lines))
        csv.field_size_limit(LINE_BYTES_MAX)
        try:
            for row in csv.reader(texts, delimiter=self._delimiter, skipinitialspace=skips_spaces, strict=True):
                cells = list(_cells(row, source.take(), skips_spaces))
                if any(map(str.strip, row)) or (len(cells) == 1 and cells[0].is_quoted):
                    yield source.first_line, cells
        except csv.Error as error:
            raise ValueError(f"line {source.first_line}: it is not valid CSV ({error}); check its quotes") from None

    def _names(self, header: list[_Cell]) -> list[str | None]:
        """Return the field of each column; "" for a column without a name, and None for one that is skipped."""
        fields = list(dict.fromkeys(name for each in self._records for name in each["properties"]))
        by_case = {_folded(name): name for name in fields}
        texts = [cell.text.rstrip() for cell in header]
        if spaced := [text for text, cell in zip(texts, header, strict=True) if text and _follows_space(cell)]:
            raise ValueError(f"the header has a space before {spaced[0].lstrip()[:60]!r}; {_SKIP_SPACES}")
        skipped = {_folded(name): name for name in self._options.skipped_columns}
        if missing := sorted(skipped.keys() - map(_folded, texts)):
            raise ValueError(f"the header has no column {skipped[missing[0]]!r} to skip")
        names = [
            None if _folded(text) in skipped else text if text in fields else by_case.get(_folded(text), text)
            for text in texts
        ]
        counts = Counter(filter(None, names))
        takes_others = any(each.get("additionalProperties") for each in self._records) and counts.keys() & fields
        if len(counts) == 1 < len(fields) and not counts.keys() & fields and None not in names:
            raise ValueError(
                f"{next(iter(counts))[:60]!r} is none of the fields {', '.join(fields)}; if it is a title, delete all"
                " lines above the header"
            )
        for name, count in counts.items():
            if name not in fields and not takes_others:
                raise ValueError(
                    f"the header has {name[:60]!r}, which is none of the fields {', '.join(fields)}; {_skip(name)}"
                )
            if count > 1:
                raise ValueError(f"the header has {name[:60]!r} twice")
        return names

    def _row(self, names: list[str | None], cells: list[_Cell]) -> dict[str, Any]:
        if len(cells) != len(names):
            found = f"only the cell {cells[0].text[:60]!r}" if len(cells) == 1 else f"{len(cells)} cells"
            advice = f"; a quote follows a space, so {_SKIP_SPACES}" if any(map(_has_late_quote, cells)) else ""
            raise ValueError(f"it has {found}, and the header has {len(names)}{advice}")
        named = {}
        for name, cell in zip(names, cells, strict=True):
            if name:
                named[name] = cell
            elif name is not None and cell.text:
                raise ValueError(f"{cell.text[:60]!r} is in a column without a name; {_skip(name)}")
        records = self._records
        if len(records) > 1:
            texts = {name: cell.text for name, cell in named.items()}
            records = [each for each in records if may_describe(each, texts)] or records
        row: dict[str, Any] = {}
        for name, cell in named.items():
            choices = choices_at(name, records, self._definitions)
            if cell.text:
                row[name] = self._cell_value(name, cell, choices or [{}])
                continue
            may_be_none = any(kind_of(each) in ("null", "any") for each in choices)
            if any(map(_may_be_empty, choices)) and ((cell.is_quoted and not self._quotes_all) or not may_be_none):
                row[name] = ""
            elif may_be_none:
                row[name] = None
            elif all(name in each.get("required", ()) for each in records):
                raise ValueError(f"{name} is empty, and has no default")
        return row

    def _cell_value(self, name: str, cell: _Cell, choices: Sequence[Schema]) -> Any:
        advice = f"; {_SKIP_SPACES}" if _follows_space(cell) else ""
        try:
            value = self._value(name, cell.text, choices)
        except ValueError as error:
            raise ValueError(f"{error}{advice if _has_late_quote(cell) or cell.text.isspace() else ''}") from None
        if type(value) is not str or value != cell.text or cell.is_quoted:
            return value
        if advice and not any(_may_begin_with_space(each, value) for each in choices):
            raise ValueError(f"{name} is {value[:60]!r}, with a space before it{advice}")
        if _has_late_quote(cell):
            self._warnings.add(name, value, f"with its space and quotes{advice}")
        elif value in ("NULL", "\\N") and any(kind_of(each) == "null" for each in choices):
            self._warnings.add(name, value, "which is stored as text; only an empty cell is None")
        return value

    def _value(self, name: str, text: str, choices: Sequence[Schema]) -> Any:
        """If both text and another type fit, the other type wins, unless a number would lose a leading 0 or +."""
        kinds = set(map(kind_of, choices))
        word = text.strip()
        if kinds & {"integer", "number", "decimal"}:
            if _CODE.match(word) and any(map(_is_free_text, choices)):
                return text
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
                check_size(word)
                return parse_json(text, Number)
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None
        for choice in (each for each in choices if kind_of(each) in ("string", "any")):
            if (start := _TIME_PATTERNS.get(format_of(choice))) is None:
                is_hex = choice.get("contentEncoding") == "base64" and word.startswith("\\x")
                return word if is_hex else text
            with suppress(ValueError):
                return _iso_text(word, start)
        wanted = dict.fromkeys(_WANTED_CELLS.get(format_of(each)) or _WANTED_CELLS[kind_of(each)] for each in choices)
        advice = f"; in PostgreSQL, select to_json({name}) as {name}" if "array" in kinds and word[:1] == "{" else ""
        raise ValueError(f"{name} must be {' or '.join(wanted)}, not {text[:60]!r}{advice}")


def _folded(name: str) -> str:
    return name.casefold().replace(" ", "_")


def _skip(column: str) -> str:
    return f"to leave it out, add --skip-column {shell_word(column[:60])}"


def _follows_space(cell: _Cell) -> bool:
    return cell.text.startswith(" ") and not cell.is_quoted


def _has_late_quote(cell: _Cell) -> bool:
    """Whether a quote follows the spaces at the start, where it is an ordinary character."""
    return _follows_space(cell) and cell.text.lstrip(" ").startswith('"')


class _RowSource:
    """Collects the lines of a row, and refuses a row above the limits before it is split into cells."""

    def __init__(self, delimiter: str, skips_spaces: bool) -> None:
        self.first_line = 0
        spaces = " *+" if skips_spaces else ""
        self._cell = re.compile(rf'(?:{spaces}"(?:[^"]++|"")*+"?)?+[^{delimiter}]*+[{delimiter}]')
        self._text = io.StringIO(newline="")
        self._bytes = 0
        self._delimiters = 0

    def add(self, number: int, line: str) -> str:
        """Return ``line``. Raises: ValueError."""
        if not self._bytes:
            self.first_line = number
        # A row continues on the next line only within quotes.
        self._count_delimiters(f'"{line}' if self._bytes else line)
        self._bytes += len(line.encode())
        if self._bytes > LINE_BYTES_MAX:
            raise ValueError(f"line {self.first_line}: {TooLarge(LINE_BYTES_MAX, 'its row')}; check its quotes")
        self._text.write(line)
        return line

    def _count_delimiters(self, line: str) -> None:
        position = 0
        while cell := self._cell.match(line, position):
            position = cell.end()
            self._delimiters += 1
            if self._delimiters >= ROW_CELLS_MAX:
                raise ValueError(f"line {self.first_line}: it has more than the limit of {ROW_CELLS_MAX:,} cells")

    def take(self) -> str:
        """Return the text of the row, and begin the next one."""
        text = self._text.getvalue()
        self._text = io.StringIO(newline="")
        self._bytes = self._delimiters = 0
        return text


def _cells(row: list[str], source: str, skips_spaces: bool) -> Iterator[_Cell]:
    """Find the quotes in the ``source`` of a row. PostgreSQL writes NULL as nothing, and an empty text as ``""``."""
    position = 0
    for text in row:
        while skips_spaces and source.startswith(" ", position):
            position += 1
        is_quoted = source.startswith('"', position)
        yield _Cell(text, is_quoted)
        position += len(text) + 1 + (2 + text.count('"') if is_quoted else 0)


def _iso_text(word: str, start: str) -> str:
    """Write a date or time in full, as every decoder takes it. Spreadsheets write 9:30. Raises: ValueError."""
    word = re.sub(r"(^| )(?=\d:)", r"\g<1>0", word.upper())
    if not re.match(start, word):
        raise ValueError(word)
    kind = time if start == _CLOCK else datetime if ":" in word else date
    value = kind.fromisoformat(word)
    return word if _FULL_TIME.fullmatch(word) else value.isoformat()


def _may_begin_with_space(choice: Schema, text: str) -> bool:
    """Enums, UUIDs, durations and base64 never fit with a space, and the node's error would not say why."""
    if kind_of(choice) not in ("string", "any") or "contentEncoding" in choice:
        return False
    return choice.get("const", text) == text and format_of(choice) not in ("uuid", "duration")


def _is_free_text(choice: Schema) -> bool:
    return _may_be_empty(choice) and not choice.keys() & {"const", "contentEncoding"}


def _may_be_empty(choice: Schema) -> bool:
    return kind_of(choice) in ("string", "any") and not format_of(choice) and not choice.get("const")
