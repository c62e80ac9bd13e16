"""Reads files up to a limit, and text in the encodings that common editors write.

Notepad writes a byte order mark, PowerShell's ``>`` writes UTF-16, both write ``\\r\\n``.
"""

import codecs
import io
import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import BinaryIO

from raftkit_core.types.units import size_text

FILE_BYTES_MAX = 4 * 1024 * 1024
"""Limit for a file that is read whole, such as a configuration or a certificate."""
LINES_BYTES_MAX = 1024 * 1024 * 1024
"""Limit for a file that is read line by line, such as a recorded history of client operations."""
LINE_BYTES_MAX = 16 * 1024 * 1024

_PIECE_BYTES = 1024 * 1024
_MARKS = ((codecs.BOM_UTF8, "utf-8"), (codecs.BOM_UTF16_LE, "utf-16-le"), (codecs.BOM_UTF16_BE, "utf-16-be"))


class TooLarge(ValueError):
    """An input exceeds its limit."""

    def __init__(self, limit_bytes: int, what: str = "it") -> None:
        super().__init__(f"{what} is larger than the limit of {size_text(limit_bytes)}")


def read_stream(stream: BinaryIO, limit_bytes: int) -> bytes:
    """Read a buffered stream to its end. Raises: OSError; TooLarge as soon as it exceeds the limit."""
    data = io.BytesIO()
    while True:  # in pieces, because read() reserves the size that it is asked for
        size = min(_PIECE_BYTES, limit_bytes + 1 - data.tell())
        if data.write(stream.read(size)) < size:
            return data.getvalue()
        if data.tell() > limit_bytes:
            raise TooLarge(limit_bytes)


def read_bytes(path: Path, limit_bytes: int = FILE_BYTES_MAX) -> bytes:
    """Raises: OSError, TooLarge."""
    with path.open("rb") as file:
        return read_stream(file, limit_bytes)


def read_text(path: Path) -> str:
    """Raises: OSError, TooLarge; ValueError as :func:`decode_text`."""
    return decode_text(read_bytes(path))


def text_stream(stream: BinaryIO) -> io.TextIOWrapper:
    """Decode a buffered stream while it is read, as :func:`decode_text` does. Bytes that are not UTF-8 become lone
    surrogates, so that the reader can name their line."""
    buffered = stream if isinstance(stream, io.BufferedReader) else io.BufferedReader(stream)  # type: ignore[type-var]
    mark, encoding = _encoding_of(buffered.peek(len(codecs.BOM_UTF8)))
    buffered.read(len(mark))
    return io.TextIOWrapper(buffered, encoding, errors="surrogateescape")


def read_lines(path: Path) -> Iterator[tuple[int, str]]:
    """Number and text of each line that is not blank, decoded as by :func:`decode_text`.

    Raises: OSError, TooLarge, ValueError.
    """
    with path.open("rb") as file:
        if os.fstat(file.fileno()).st_size > LINES_BYTES_MAX:
            raise TooLarge(LINES_BYTES_MAX)
        yield from lines_of(file)


def lines_of(stream: BinaryIO, *, is_exact: bool = False) -> Iterator[tuple[int, str]]:
    """As :func:`read_lines`, for a stream, which it closes. ``is_exact`` keeps blank lines and the line ends."""
    size = 0
    with text_stream(stream) as text:
        if is_exact:
            text.reconfigure(newline="")
        for number in count(1):
            try:
                line = text.readline(LINE_BYTES_MAX + 1)
                # Raises if the line has bytes that are invalid in the file's encoding.
                line_bytes = len(line.encode())
            except UnicodeError:
                raise _no_text(number, text.encoding) from None
            if not line:
                return
            _refuse_nulls(line)
            size += line_bytes
            if line_bytes > LINE_BYTES_MAX:
                raise TooLarge(LINE_BYTES_MAX, f"line {number}")
            if size > LINES_BYTES_MAX:  # checked again while reading, because fstat gives no size for a pipe
                raise TooLarge(LINES_BYTES_MAX)
            if is_exact or line.strip():
                yield number, line


def decode_text(data: bytes, *, is_exact: bool = False) -> str:
    """Decode by the byte order mark, or as UTF-8 if there is none. Line ends become ``\\n``, unless ``is_exact``.

    Raises: ValueError with the line number, but not its text.
    """
    mark, encoding = _encoding_of(data)
    data = data[len(mark) :]
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        raise _no_text(data.count(b"\n", 0, error.start) + 1, encoding) from None
    _refuse_nulls(text)
    return text if is_exact else text.replace("\r\n", "\n").replace("\r", "\n")


def decode_any_text(data: bytes) -> str:
    """As :func:`decode_text`, for a file whose comments may be in any encoding. Invalid bytes are replaced."""
    mark, encoding = _encoding_of(data)
    return io.TextIOWrapper(io.BytesIO(data[len(mark) :]), encoding, errors="replace").read()


def _encoding_of(start: bytes) -> tuple[bytes, str]:
    return next((known for known in _MARKS if start.startswith(known[0])), (b"", "utf-8"))


def _no_text(line: int, encoding: str) -> ValueError:
    return ValueError(f"line {line} is not {'UTF-16' if 'utf-16' in encoding else 'UTF-8'} text")


def _refuse_nulls(text: str) -> None:
    if "\0" in text:
        raise ValueError("it has null characters, as UTF-16 without a byte order mark: not UTF-8 text")


__all__ = ["read_text"]
