"""Reads the input of ``raftkit call --each``, and gives each row as the JSON that a node expects."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from typing import Any, BinaryIO, NamedTuple

import msgspec

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.remote.arguments import Number, Schema, json_decoder, parse_json, with_numbers
from raftkit_cli.remote.csv_rows import CsvRows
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

    def __init__(self, row_format: str, choices: Sequence[Schema], definitions: Mapping[str, Schema]) -> None:
        self._format = row_format
        self._choices = choices
        self._definitions = definitions
        self.unit = "row" if row_format == "json" else "line"

    def rows(self, stream: BinaryIO, first: int) -> Iterator[Row]:
        """Yield the rows from the line ``first`` on. Raises: CliError."""
        try:
            if self._format == "csv":
                found = CsvRows(self._choices, self._definitions).read(stream, first)
            else:
                found = (_array if self._format == "json" else _lines)(stream, first)
            for number, data in found:
                try:
                    yield Row(number, msgspec.json.encode(with_numbers(data, self._choices, self._definitions)))
                except (ValueError, RecursionError) as error:
                    raise ValueError(f"{self.unit} {number}: {error}") from None
        except ValueError as error:
            hint = f"nothing was written; {_CSV_HINT if self._format == 'csv' else FORMATS_HINT}"
            raise CliError("USAGE", f"the input cannot be read: {error}", hint=hint) from None


def _lines(stream: BinaryIO, first: int) -> Iterator[tuple[int, Any]]:
    for number, line in lines_of(stream):
        if number >= first:
            try:
                yield number, parse_json(line.strip(), Number)
            except ValueError as error:
                raise ValueError(f"line {number}: {error}".replace(": line 1 ", ": ")) from None


def _array(stream: BinaryIO, first: int) -> Iterator[tuple[int, Any]]:
    """Decode one row at a time, because their objects would take many times the memory of the text."""
    text = decode_text(read_stream(stream, LINES_BYTES_MAX))
    mark = _next_character(text, 0)
    if not mark[0]:  # sqlite3 prints nothing for an empty table
        return
    if mark[0] != "[":
        raise ValueError("it is no JSON array, which begins with [")
    if (following := _next_character(text, mark.end()))[0] == "]":
        mark = following
    for number in count(1):
        if mark[0] == "]":
            break
        try:
            data, end = json_decoder(Number).raw_decode(text, _next_character(text, mark.end()).start())
        except (ValueError, RecursionError) as error:
            raise ValueError(f"row {number}: it is not valid JSON ({error})") from None
        mark = _next_character(text, end)
        if mark[0] not in (",", "]"):
            raise ValueError(f"row {number} is followed by neither a comma nor ]")
        if number >= first:
            yield number, data
    if _next_character(text, mark.end())[0]:
        raise ValueError("it goes on after the end of the array")


def _next_character(text: str, position: int) -> re.Match[str]:
    """Find the next character that is no space. At the end of the text, the match is empty."""
    found = _NEXT_CHARACTER.search(text, position)
    assert found is not None
    return found
