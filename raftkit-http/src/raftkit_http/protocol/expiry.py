"""Reads when a certificate and its CA expire. The files are parsed here, because the module ``ssl`` shows only
certificates that it has verified.

The format: RFC 5280, section 4.1.
"""

import base64
import ssl
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from raftkit_core.types.security import Security
from raftkit_core.util.pem import load_own, read_certificates

_VERSION, _EXTENSIONS, _UTC_TIME = 0xA0, 0xA3, 0x17
_SUBJECT_KEY_ID, _AUTHORITY_KEY_ID = b"\x55\x1d\x0e", b"\x55\x1d\x23"
_KEY_ID = 0x80


class Expiry(NamedTuple):
    """When a certificate and its CA expire, as Unix times; None if unknown. ``ca`` is the earliest expiry among the CAs
    that the certificate depends on."""

    certificate: float | None = None
    ca: float | None = None


class _Certificate(NamedTuple):
    subject: bytes
    issuer: bytes
    key_id: bytes | None
    issuer_key_id: bytes | None
    valid_from: float
    valid_until: float

    def is_issued_by(self, other: _Certificate) -> bool:
        """Whether ``other`` is the issuer of this certificate. Key ids are compared as well as names, because an old
        and a new CA often have the same name."""
        if self.issuer != other.subject:
            return False
        return self.issuer_key_id is None or other.key_id in (None, self.issuer_key_id)


def read_lifetimes(files: Security) -> list[tuple[float, float]]:
    """Read from when and until when the certificate in ``files`` is valid, and then the one of its CAs that expires
    first. If its issuer is not found, all certificates in ``ca`` count. What is unknown is left out, because only
    OpenSSL decides whether a file is usable."""
    chain: list[_Certificate] = []
    trusted: list[_Certificate] = []
    with suppress(OSError, ValueError, LookupError):
        if files.cert is not None:
            chain = _certificates_in(load_own(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), files.cert, files.key))
        if files.ca is not None:
            trusted = _certificates_in(read_certificates(files.ca))
    if not chain:
        return []
    path, others = chain[:1], [*chain[1:], *trusted]
    # As OpenSSL does, prefer a trusted issuer to one that the chain brings along, and then keep to trusted ones.
    while issuers := [other for other in others if path[-1].is_issued_by(other)]:
        path.append(max(issuers, key=lambda issuer: (issuer in trusted, issuer.valid_until)))
        others = [other for other in others if other not in issuers and (other in trusted or path[-1] not in trusted)]
    issuers = sorted(path[1:] or trusted, key=lambda issuer: issuer.valid_until)
    return [(each.valid_from, each.valid_until) for each in (path[0], *issuers[:1])]


def date_of(unix_time: float) -> str:
    """Format a Unix time for messages, in UTC."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(unix_time))


def _certificates_in(text: str) -> list[_Certificate]:
    return [_parse(base64.b64decode(body)) for body in text.split("-----")[2::4]]


def _parse(der: bytes) -> _Certificate:
    """Extract the names, the key ids and the expiry from a DER-encoded certificate. Raises: ValueError, LookupError."""
    fields = [field for field in _elements(_first(_first(der))) if field[0] != _VERSION]
    _serial, _algorithm, (_, issuer), (_, validity), (_, subject), *rest = fields
    valid_from, valid_until = (_unix_time(*each) for each in _elements(validity))
    extensions = {}
    for _, extension in _elements(_first(dict(rest).get(_EXTENSIONS, b"\x30\0"))):
        (_, name), *_, (_, value) = _elements(extension)
        extensions[name] = value
    key_id = _first(extensions[_SUBJECT_KEY_ID]) if _SUBJECT_KEY_ID in extensions else None
    authority = dict(_elements(_first(extensions[_AUTHORITY_KEY_ID]))) if _AUTHORITY_KEY_ID in extensions else {}
    return _Certificate(subject, issuer, key_id, authority.get(_KEY_ID), valid_from, valid_until)


def _unix_time(kind: int, text: bytes) -> float:
    if kind == _UTC_TIME:
        text = (b"19" if text >= b"50" else b"20") + text
    return datetime.strptime(text.decode(), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp()


def _first(der: bytes) -> bytes:
    """The content of the first element. Raises: ValueError, IndexError."""
    for _, content in _elements(der):
        return content
    raise ValueError("an element is missing")


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Tag and content of each DER element. Raises: IndexError."""
    position = 0
    while position < len(der):
        tag, length, start = der[position], der[position + 1], position + 2
        if length & 0x80:
            digits = length & 0x7F
            length, start = int.from_bytes(der[start : start + digits], "big"), start + digits
        position = start + length
        yield tag, der[start:position]
