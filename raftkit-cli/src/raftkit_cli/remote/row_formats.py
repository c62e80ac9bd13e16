"""Reads the input of ``raftkit call --each``, and gives each row as the JSON that a node expects."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, BinaryIO, NamedTuple

import msgspec

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.remote.arguments import json_decoder, parse_json, with_numbers
from raftkit_cli.remote.csv_rows import CsvOptions, CsvRows
from raftkit_cli.remote.row_values import ROW_VALUES_MAX, RowValues, ValueWarnings, check_size
from raftkit_cli.remote.schemas import Number, Schema
from raftkit_core.util.text_files import LINES_BYTES_MAX, decode_text, lines_of, read_stream

FORMATS_HINT = "give one JSON value on each line, or a JSON array with --format json, or CSV with --format csv"
_CSV_HINT = "correct the file, which must be UTF-8 and begin with the names of the fields"
_NEXT_CHARACTER = re.compile(r"\S|\Z")


class Row(NamedTuple):
    line: int
    """The line on which the row begins, or its number in a JSON array."""
    json: bytes


class RowReader:
    """Reads rows of one of the types ``choices``."""

    def __init__(
        self,
        row_format: str,
        choices: Sequence[Schema],
        definitions: Mapping[str, Schema],
        csv: CsvOptions | None = None,
    ) -> None:
        self.value_warnings = ValueWarnings()
        self._csv = csv or CsvOptions()
        self._format = row_format
        self._choices = choices
        self._definitions = definitions
        self.unit = "row" if row_format == "json" else "line"

    def rows(self, stream: BinaryIO, first: int) -> Iterator[Row]:
        """Yield the rows from the line ``first`` on. Raises: CliError."""
        try:
            if self._format == "csv":
                found = CsvRows(self._choices, self._definitions, self._csv, self.value_warnings).read(stream, first)
            else:
                found = (_array if self._format == "json" else _lines)(stream, first)
            values = RowValues(self._choices, self._definitions, self.value_warnings)
            for number, data in found:
                self.value_warnings.place = f"{self.unit} {number}"
                try:
                    typed = with_numbers(values.checked(data), self._choices, self._definitions)
                    yield Row(number, msgspec.json.encode(typed))
                except (ValueError, RecursionError) as error:
                    raise ValueError(f"{self.unit} {number}: {error}") from None
        except ValueError as error:
            hint = f"nothing was written; {_CSV_HINT if self._format == 'csv' else FORMATS_HINT}"
            raise CliError("USAGE", f"the input cannot be read: {error}", hint=hint) from None


def _lines(stream: BinaryIO, first: int) -> Iterator[tuple[int, Any]]:
    for number, line in lines_of(stream):
        if number >= first:
            try:
                check_size(text := line.strip())
                yield number, parse_json(text, Number)
            except ValueError as error:
                raise ValueError(f"line {number}: {error}".replace(": line 1 ", ": ")) from None


def _array(stream: BinaryIO, first: int) -> Iterator[tuple[int, Any]]:
    """Decode one row at a time, because their objects would take many times the memory of the text."""
    text = decode_text(read_stream(stream, LINES_BYTES_MAX))
    mark = _next_character(text, 0)
    if not mark[0]:  # sqlite3 prints nothing for an empty table
        return
    if mark[0] != "[":
        raise ValueError("it is not a JSON array, which begins with [")
    if (following := _next_character(text, mark.end()))[0] == "]":
        mark = following
    array = _Array(text)
    for number in count(1):
        if mark[0] == "]":
            break
        try:
            data, end = array.row_at(_next_character(text, mark.end()).start())
        except ValueError as error:
            raise ValueError(f"row {number}: {error}") from None
        mark = _next_character(text, end)
        if mark[0] not in (",", "]"):
            raise ValueError(f"row {number} is followed by neither a comma nor ]")
        if number >= first:
            yield number, data
    if _next_character(text, mark.end())[0]:
        raise ValueError("it goes on after the end of the array")


class _Array:
    """Decodes rows from a window of the text that is too short for a row above the limit. So only the rows that do not
    end within the window need their values counted."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._window = ""
        self._offset = 0

    def row_at(self, start: int) -> tuple[Any, int]:
        """Return the row that begins at ``start``, and the position after it. Raises: ValueError."""
        decode = json_decoder(Number).raw_decode
        with suppress(ValueError, RecursionError):
            data, end = decode(self._window, start - self._offset)
            if _next_character(self._window, end)[0] in (",", "]"):  # else the window may have cut a number
                return data, self._offset + end
        check_size(self._text, start)
        try:
            data, end = decode(self._text, start)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"it is not valid JSON ({error})") from None
        self._offset = end
        self._window = self._text[end : end + ROW_VALUES_MAX]
        return data, end


def _next_character(text: str, position: int) -> re.Match[str]:
    """Find the next character that is not a space. At the end of the text, the match is empty."""
    found = _NEXT_CHARACTER.search(text, position)
    assert found is not None
    return found
