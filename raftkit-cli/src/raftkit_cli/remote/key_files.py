"""The files of ``raftkit kv export`` and ``raftkit kv import``: JSON Lines, and the output of ``etcdctl get -w json``.

Both are read as streams, so their size is not limited by memory. A list of keys without their values would empty the
existing values, so it is read only on request.
"""

import json
import re
from collections.abc import Iterator
from itertools import count
from typing import Annotated, Any, NamedTuple, TextIO

import msgspec
from msgspec import UNSET, Meta, UnsetType

from raftkit_core.types.ids import MAX_ENTRY_BYTES
from raftkit_core.types.keys import MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS
from raftkit_core.types.kv import MAX_KEY_BYTES

ITEM_CHARACTERS_MAX = 7 * MAX_ENTRY_BYTES
"""The limit for the JSON of one key. An escaped byte takes six characters."""
ITEM_FIELDS_MAX = 2 * MAX_KEY_BYTES
"""The limit for the commas in the JSON of one key, including those in its name."""
CHUNK_CHARACTERS = 64 * 1024

_ETCD_START = re.compile(r'\s*\{\s*"(header|kvs|count|more)"\s*:')
_LIST_START = re.compile(r'\s*\{\s*"schema"\s*:\s*"raftkit\.kv\.list/1"')
_ERROR_START = re.compile(r'\s*\{\s*"schema"\s*:\s*"raftkit\.[^"]*"\s*,\s*"ok"\s*:\s*false')
_CONSUL_START = re.compile(r'\s*\[?\s*\{\s*"key"\s*:\s*"(?:[^"\\]|\\.)*"\s*,\s*"flags"\s*:')
_BLANKS = re.compile(r"[\s\ufeff]*")


class Item(NamedTuple):
    """A key of a file. ``ttl_ms`` is 0 if the key does not expire, and None if it does, but the file does not say
    when."""

    position: str
    key: str
    value: bytes
    ttl_ms: int | None = 0


class BadItem(ValueError):
    """A part of a file cannot be imported. The message begins with its position."""


class NoValues(BadItem):
    """A file lists keys without their values."""


class FromConsul(BadItem):
    """A file of ``consul kv export``. Its ``value`` is base64, and would be stored as that text."""


class _Line(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """One line. The numbers after ``ttl_ms`` are accepted because the command line prints them with a key."""

    key: str
    value: str | UnsetType = UNSET
    value_b64: bytes | UnsetType = UNSET
    ttl_ms: Annotated[int, Meta(ge=MIN_LEASE_TTL_MS, le=MAX_LEASE_TTL_MS)] | None = None
    lease: int = 0
    revision: int = 0
    create_revision: int = 0
    version: int = 0


class _EtcdKey(msgspec.Struct, forbid_unknown_fields=True):
    """etcdctl leaves out an empty value. etcd's HTTP gateway writes numbers as text. Unknown fields are refused,
    because a misspelt ``value`` would read as an empty one."""

    key: bytes
    value: bytes = b""
    lease: int | str = 0
    create_revision: int | str = 0
    mod_revision: int | str = 0
    version: int | str = 0


_decode_line = msgspec.json.Decoder(_Line, strict=False).decode
_encode = msgspec.json.Encoder().encode


def line_of(key: str, value: bytes, ttl_ms: int) -> bytes:
    """Encode a key as a line of an export."""
    try:
        line = _Line(key=key, value=value.decode(), ttl_ms=ttl_ms or None)
    except UnicodeDecodeError:
        line = _Line(key=key, value_b64=value, ttl_ms=ttl_ms or None)
    return _encode(line) + b"\n"


def read_items(text: TextIO, *, empty_values: bool = False) -> Iterator[Item]:
    """Yield the keys of a file. With ``empty_values``, a key without a value has an empty one. Raises: BadItem."""
    source = _Source(text)
    start = source.ahead()
    if _ERROR_START.match(start):
        raise BadItem(f"line {source.line_number} is an error message: the command that wrote it has failed")
    if _CONSUL_START.match(start):
        raise FromConsul(f"line {source.line_number}: this is from consul kv export, whose values are base64")
    read = _etcd_items if _ETCD_START.match(start) else _listed_items if _LIST_START.match(start) else _line_items
    yield from read(source, empty_values)


def _line_items(source: _Source, empty_values: bool) -> Iterator[Item]:
    while source.peek():
        position, text = f"line {source.line_number}", source.line()
        try:
            line = _decode_line(text)
        except UnicodeError:
            raise BadItem(f"{position} is not UTF-8 text") from None
        except msgspec.ValidationError as error:
            raise BadItem(f"{position}: {error}") from None
        except (msgspec.DecodeError, RecursionError) as error:
            why = "it has null characters, as UTF-16 without a byte order mark" if "\0" in text else error
            raise BadItem(f"{position} is not one JSON object: {why}") from None
        yield _item_of(position, line, empty_values)


def _item_of(position: str, line: _Line, empty_values: bool) -> Item:
    values = [each for each in (line.value, line.value_b64) if not isinstance(each, UnsetType)]
    if len(values) > 1:
        raise BadItem(f"{position} needs exactly one of value (text) and value_b64 (base64)")
    if not values and not empty_values:
        raise NoValues(f"{position}: the key {line.key[:60]!r} has no value, as in a list made with --keys-only")
    value = values[0] if values else b""
    ttl_ms = line.ttl_ms or (None if line.lease else 0)
    return _checked(Item(position, line.key, value.encode() if isinstance(value, str) else value, ttl_ms))


def _listed_items(source: _Source, empty_values: bool) -> Iterator[Item]:
    """Read the output of ``raftkit kv list --keys-only --json``. A list with values is refused, because it would pass
    for an export, but lacks the times to live."""
    numbers = count(1)
    for _ in source.items_at("data", "items"):
        position = f"line {source.line_number}, key number {next(numbers)}"
        try:
            item = _item_of(position, line := msgspec.convert(source.value(position), _Line), empty_values)
        except (msgspec.ValidationError, UnicodeError) as error:
            raise BadItem(f"{position}: {error}") from None
        if line.value is not UNSET or line.value_b64 is not UNSET:
            raise BadItem(f"{position}: kv list does not say when keys expire, so make the file with kv export")
        yield item
    if source.peek():
        raise BadItem(f"line {source.line_number}: more text follows the output of kv list")


def _etcd_items(source: _Source, empty_values: bool) -> Iterator[Item]:
    """Read one or more documents of ``etcdctl get -w json``. One with only empty values cannot be told from one that
    was made with ``--keys-only``."""
    numbers = count(1)
    while source.peek():
        fields: dict[Any, Any] = {}
        listed = 0
        has_values = False
        for _ in source.members("{", "}"):
            name = source.value()
            source.take(":")
            if name not in ("header", "kvs", "count", "more"):
                raise BadItem(f"line {source.line_number}: etcdctl get writes no field {name!r:.60}")
            if name != "kvs":
                fields[name] = source.value()
                continue
            for _ in source.members("[", "]"):
                listed += 1
                position = f"line {source.line_number}, key number {next(numbers)}"
                item = _etcd_item(position, source.value(position))
                has_values |= bool(item.value)
                yield item
        if fields.get("more") or str(fields.get("count", listed)) != str(listed):
            raise BadItem(
                f"line {source.line_number}: etcd has {fields.get('count', 'more')} keys, but only {listed} are listed;"
                " run etcdctl get without --limit and --count-only"
            )
        if listed and not has_values and not empty_values:
            raise NoValues(f"line {source.line_number}: no key has a value, as in a list made with --keys-only")


def _etcd_item(position: str, data: Any) -> Item:
    try:
        found = msgspec.convert(data, _EtcdKey)
        key = found.key.decode()
    except msgspec.ValidationError as error:
        raise BadItem(f"{position}: {error}") from None
    except UnicodeError as error:
        shown = getattr(error, "object", b"")[:60]
        raise BadItem(f"{position}: the key {shown!r} is not UTF-8, and raftkit's keys are text") from None
    return _checked(Item(position, key, found.value, 0 if found.lease in (0, "0") else None))


def _checked(item: Item) -> Item:
    if not 0 < (size := len(item.key.encode())) <= MAX_KEY_BYTES:
        raise BadItem(f"{item.position}: the key has {size} bytes, 1 to {MAX_KEY_BYTES} are allowed")
    return item


class _Source:
    """Reads lines or JSON values from a text stream, and counts the lines. It holds little more than one of them."""

    def __init__(self, text: TextIO) -> None:
        self.line_number = 1
        self._text = text
        self._buffer = ""
        self._at = 0
        self._decode = json.JSONDecoder().raw_decode

    def peek(self) -> str:
        """Skip white space and the byte order marks of concatenated files. Return the next character; "" at the end."""
        while True:
            blanks = _BLANKS.match(self._buffer, self._at)
            assert blanks is not None, "the pattern matches empty text"
            self._advance(blanks.end())
            if self._at < len(self._buffer) or not self._read_more():
                return self._buffer[self._at : self._at + 1]

    def ahead(self) -> str:
        """Return some of the text that follows, without consuming it."""
        self.peek()
        self._read_more()
        return self._buffer[self._at :]

    def line(self) -> str:
        """Consume the rest of the line."""
        while (end := self._buffer.find("\n", self._at)) < 0:
            if not self._read_more():
                end = len(self._buffer)
                break
        text, self._at = self._buffer[self._at : end], end
        return text

    def value(self, position: str | None = None) -> Any:
        """Consume a JSON value that is followed by further text. ``position`` is for the error message."""
        self.peek()
        while True:
            try:
                found, end = self._decode(self._buffer, self._at)
            except (ValueError, RecursionError) as error:
                # The value may be valid and only continue beyond the buffer.
                if self._is_cut_off(error):
                    self._check_width(position)
                    if self._read_more():
                        continue
                why = getattr(error, "msg", error)
                raise BadItem(f"{position or f'line {self.line_number}'} is cut off or not JSON: {why}") from None
            if end < len(self._buffer) or not self._read_more():  # a number may continue too
                self._advance(end)
                return found

    def take(self, allowed: str) -> str:
        """Consume one of the characters ``allowed``."""
        found = self.peek()
        if not found or found not in allowed:
            what = f"has {found!r}" if found else "ends"
            raise BadItem(f"line {self.line_number} {what} where JSON needs {' or '.join(map(repr, allowed))}")
        self._at += 1
        return found

    def members(self, opening: str, closing: str) -> Iterator[None]:
        """Consume the punctuation of an array or object, and yield before each member, which the caller consumes."""
        self.take(opening)
        if self.peek() == closing:
            self.take(closing)
            return
        while True:
            self.peek()
            yield
            if self.take("," + closing) == closing:
                return

    def items_at(self, *path: str) -> Iterator[None]:
        """Consume nested objects, and yield before each item of the array that the field names ``path`` lead to."""
        if not path:
            yield from self.members("[", "]")
            return
        for _ in self.members("{", "}"):
            name = self.value()
            self.take(":")
            if name == path[0]:
                yield from self.items_at(*path[1:])
            else:
                self.value()

    def _check_width(self, position: str | None) -> None:
        """If a value is not a key, refuse it long before its end, because decoded lists take far more memory than
        text."""
        if self._buffer.count(",", self._at) > ITEM_FIELDS_MAX:
            where = position or f"line {self.line_number}"
            raise BadItem(f"{where} has more than {ITEM_FIELDS_MAX} fields or list items, so it is not a key")

    def _is_cut_off(self, error: Exception) -> bool:
        if not isinstance(error, json.JSONDecodeError):
            return False
        return error.msg.startswith("Unterminated") or len(self._buffer) - error.pos < len(r"\ud83d\ude80")

    def _advance(self, to: int) -> None:
        self.line_number += self._buffer.count("\n", self._at, to)
        self._at = to

    def _read_more(self) -> bool:
        """Extend the buffer, and return False at the end of the stream. A long item doubles it each time."""
        rest = self._buffer[self._at :]
        if len(rest) > ITEM_CHARACTERS_MAX:
            raise BadItem(f"line {self.line_number} is longer than any key with its value can be")
        try:
            more = self._text.read(max(CHUNK_CHARACTERS, len(rest)))
        except UnicodeError:
            raise BadItem(f"line {self.line_number} or a later one is not valid UTF-16") from None
        if more:
            self._buffer = rest + more
            self._at = 0
        return bool(more)
