"""Recognises a compressed file by its first bytes, and unpacks gzip."""

import gzip
from io import BufferedIOBase, BufferedReader

_COMPRESSORS = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd", b"\xfd7zXZ\0": "xz", b"BZh": "bzip2"}


def compressor_of(start: bytes) -> str | None:
    """The program that has written a file that begins with ``start``; None if it is not compressed."""
    return next((program for magic, program in _COMPRESSORS.items() if start.startswith(magic)), None)


def gunzipped(file: BufferedReader) -> BufferedIOBase:
    """A reader that unpacks ``file``, or ``file`` itself if it is not gzip. The caller closes ``file``."""
    return gzip.GzipFile(fileobj=file) if compressor_of(file.peek()) == "gzip" else file
