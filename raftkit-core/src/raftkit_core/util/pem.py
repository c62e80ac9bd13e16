"""Reads certificates and keys, including files that were indented, joined without line ends, or saved as UTF-16.

A block counts only if, on its line, nothing but blanks or an END marker precedes BEGIN. All other text is ignored.
"""

import logging
import os
import re
import ssl
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from raftkit_core.util.text_files import TooLarge, decode_any_text, read_bytes

_PIECE = re.compile(
    r"""(?P<indent>[^\S\n]*+(?:-----END[ ][^-\n]+-----[^\S\n]*+)?)
        -----BEGIN[ ](?P<label>[^-\n]+)-----
        (?:(?P<body>(?:[^-]++|-(?!----))*+)-----END[ ](?P=label)-----)?
    |.+""",
    re.VERBOSE,
)
"""A block, or else the rest of a line. So a block is tried only at the start of a line and right after another."""
_TRUSTED = ("CERTIFICATE", "X509 CERTIFICATE")
_REVOCATION_LIST = "X509 CRL"
IGNORED_LIST = "has a revocation list, which is not enforced: revoked certificates are still accepted"
IGNORED_LIST_HINT = "to shut out a stolen key, replace the CA"
_BINARY = "is binary (DER or PKCS#12), not PEM: openssl x509 and openssl pkcs12 convert it"
_CONVERT = "only plain certificates count; openssl x509 and openssl pkcs7 -print_certs convert others"
_OWN_LINE = "a block counts only if -----BEGIN starts its line"


class _Block(NamedTuple):
    label: str
    body: str | None
    """None if the END marker is missing."""
    is_plain: bool
    """Whether OpenSSL finds it in the file: its BEGIN marker is a whole line."""

    @property
    def text(self) -> str:
        """The block in the lines that parsers expect. One that was pasted into a form has lost its line ends."""
        body = self.body or ""
        has_headers = ":" in body
        lines = re.findall(r"(?m)^ *(.*)\n", body)[1:] if has_headers else re.findall(".{1,64}", "".join(body.split()))
        return "\n".join([f"-----BEGIN {self.label}-----", *lines, f"-----END {self.label}-----\n"])


def _text_of(data: bytes) -> str:
    """Joined files have byte order marks in their midst, and environment variables have ``\\n`` for a line end."""
    return decode_any_text(data).replace("\ufeff", "").replace("\\n", " ")


def _blocks(data: bytes) -> list[_Block]:
    return [
        _Block(piece["label"], piece["body"], _is_plain(piece))
        for piece in _PIECE.finditer(_text_of(data))
        if piece["label"]
    ]


def _is_plain(piece: re.Match[str]) -> bool:
    before = piece.string[piece.start() - 1 : piece.start()] + piece["indent"]
    return before in ("", "\n") and (piece["body"] or "").lstrip(" \t").startswith("\n")


def _joined(blocks: Iterable[_Block]) -> str:
    return "".join(block.text for block in blocks)


def read_certificates(path: Path) -> str:
    """Return all certificates in the file at ``path`` as normalized PEM text. Text around them is ignored, and so is a
    certificate that is commented out. OpenSSL cannot be given the file directly, because it refuses UTF-16, and
    certificates that are joined without a line end.

    Raises: OSError; ValueError with the problem.
    """
    data = read_bytes(path)
    blocks = _blocks(data)
    found = [block for block in blocks if block.label in _TRUSTED]
    if not found:
        raise ValueError(f"it {_lack('certificate', data)}")
    if (whole := sum(block.body is not None for block in found)) < len(found):
        raise ValueError(f"it is cut off or damaged: only {whole} of its certificates are whole")
    for label in {block.label for block in blocks} - set(_TRUSTED):
        if label == _REVOCATION_LIST:  # not enforced, because an outdated one would stop the cluster
            _warn_once(path, data, f"{IGNORED_LIST}; {IGNORED_LIST_HINT}")
        elif not label.endswith(("PRIVATE KEY", "PARAMETERS")):
            _warn_once(path, data, f"has a block {label}, which is not trusted: {_CONVERT}")
    if any(piece[0].lstrip().startswith("-----END CERTIFICATE") for piece in _PIECE.finditer(_text_of(data))):
        _warn_once(path, data, f"has a certificate without its first line, which is not trusted: {_OWN_LINE}")
    return _joined(found)


@lru_cache(maxsize=16)
def _warn_once(path: Path, _content: bytes, problem: str) -> None:
    logging.getLogger("raftkit").warning("%s %s", path, problem)


def has_revocation_list(path: Path) -> bool:
    try:
        return any(block.label == _REVOCATION_LIST for block in _blocks(read_bytes(path)))
    except OSError, TooLarge:
        return False


def read_pem(path: Path) -> bytes:
    """The blocks of a file, for a parser that takes the first certificate or key. As for OpenSSL, an indented one does
    not come before a plain one. Raises: OSError, TooLarge."""
    return _joined(sorted(_blocks(read_bytes(path)), key=lambda block: not block.is_plain)).encode()


def load_own(context: ssl.SSLContext, cert: Path, key: Path | None) -> str:
    """Load this node's certificate into ``context``, and return it with its chain as PEM text. Without ``key``, the key
    is in ``cert``. Files that OpenSSL cannot use as they are may be saved in the ways that :func:`read_certificates`
    accepts.

    Raises: ValueError with the file and its problem.
    """
    # Read the files here first, because OpenSSL does not limit their size.
    cert_data, key_data = _content_of(cert), _content_of(key or cert)
    chain = [block for block in _blocks(cert_data) if block.label.endswith("CERTIFICATE")]
    with suppress(OSError, ValueError):
        context.load_cert_chain(cert, key, password=_no_password)
        return _joined(block for block in chain if block.is_plain)
    keys = [block for block in _blocks(key_data) if block.label.endswith("PRIVATE KEY")]
    for path, data, blocks, what in (cert, cert_data, chain, "certificate"), (key or cert, key_data, keys, "key"):
        if not blocks:
            raise ValueError(f"{path} {_lack(what, data)}")
        if any(block.body is None for block in blocks):
            raise ValueError(f"{path} is cut off")
    try:
        load_pair(context, _joined([*chain, *keys]).encode())
    except OSError as error:  # ssl.SSLError is an OSError; its text contains no secrets
        raise ValueError(_reason(error)) from None
    return _joined(chain)


def load_pair(context: ssl.SSLContext, content: bytes) -> None:
    """Load a certificate and its key from PEM text. Raises: OSError; ValueError if the key is encrypted."""
    with _file_with(content) as path:
        context.load_cert_chain(path, password=_no_password)


_IN_MEMORY = "/dev/shm"


@contextmanager
def _file_with(content: bytes) -> Iterator[Path]:
    """``ssl`` loads a certificate and a key only from files. On Linux, the copy of a key never reaches a disk."""
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("pem"), "wb", buffering=0) as file:
            file.write(content)
            yield Path(f"/proc/self/fd/{file.fileno()}")
    else:  # also on Linux, with a Python that was built for an old C library, as conda-forge's is
        has_memory_folder = sys.platform == "linux" and os.access(_IN_MEMORY, os.W_OK)
        with tempfile.TemporaryDirectory(dir=_IN_MEMORY if has_memory_folder else None) as folder:
            (path := Path(folder, "copy.pem")).write_bytes(content)
            yield path


def _content_of(path: Path) -> bytes:
    """Read the file. Raises: ValueError if it cannot be read or is too large."""
    try:
        return read_bytes(path)
    except (OSError, TooLarge) as error:
        raise ValueError(f"{path} cannot be read: {getattr(error, 'strerror', None) or error}") from None


def _no_password() -> str:
    raise ValueError("the key is encrypted")  # without this callback, OpenSSL would prompt on the terminal


def _reason(error: OSError) -> str:
    if "PEM lib" in str(error):
        return "one of them is damaged between its lines BEGIN and END; openssl x509 and openssl pkey show which"
    known = {"KEY_VALUES_MISMATCH": "the key is that of another certificate", None: error.strerror or str(error)}
    reason = getattr(error, "reason", None)
    return known.get(reason, str(reason))


def _lack(what: str, data: bytes) -> str:
    """Why a file has no certificate, or no key."""
    labels = [block.label for block in _blocks(data)]
    if _text_of(data).count("-----BEGIN") > len(labels):
        return f"has no PEM {what}: {_OWN_LINE}"
    if labels:
        return f"has no PEM {what}, but a block {labels[0]}" + (f": {_CONVERT}" if what == "certificate" else "")
    return _BINARY if data.startswith(b"\x30") else f"has no PEM {what}"  # 0x30 is the tag of an ASN.1 sequence


__all__ = ["load_own", "read_certificates"]
