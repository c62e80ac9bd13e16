"""Reads certificates and keys, including files with byte order marks, missing line ends or other formats."""

from __future__ import annotations

import logging
import re
import ssl
from functools import lru_cache
from pathlib import Path

from raftkit_core.util.text_files import TooLarge, decode_text, read_bytes

_BEGIN = re.compile(r"-----BEGIN (?:X509 |TRUSTED )?CERTIFICATE-----")
_CERTIFICATE = re.compile(r"-----BEGIN ((?:X509 |TRUSTED )?CERTIFICATE)-----[^-]+-----END \1-----")
_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 #]{1,40})-----")
_REVOCATION_LIST = "-----BEGIN X509 CRL-----"
IGNORED_LIST = "has a revocation list, which is not enforced: revoked certificates are still accepted"
IGNORED_LIST_HINT = "to shut out a stolen key, replace the CA"
_BINARY = "is binary (DER or PKCS#12), not PEM: openssl x509 and openssl pkcs12 convert it"


def read_certificates(path: Path) -> str:
    """Return all certificates in the file at ``path`` as normalized PEM text. OpenSSL cannot be given the file
    directly, because it refuses UTF-16, and certificates that are joined without a line end.

    Raises: OSError; ValueError with the problem.
    """
    data = read_bytes(path)
    if _is_binary(data):
        raise ValueError(f"it {_BINARY}")
    text = decode_text(data)
    found = [match[0] for match in _CERTIFICATE.finditer(text)]
    if not found:
        raise ValueError("it has no PEM certificate")
    if len(found) != len(_BEGIN.findall(text)):
        raise ValueError(f"it is cut off or damaged: only {len(found)} of its certificates are whole")
    if _REVOCATION_LIST in text:
        _warn_of_revocation_list(path, text)
    for label in set(_BLOCK.findall(text)) - {"CERTIFICATE", "X509 CERTIFICATE", "X509 CRL"}:
        if not label.endswith(("PRIVATE KEY", "PARAMETERS")):  # a node's certificate may share a file with its key
            _warn_of_block(path, text, f"a block {label}")
    if text.count("END CERTIFICATE-") > sum("END CERTIFICATE-" in each for each in found):
        _warn_of_block(path, text, "a certificate without its first line")
    return "".join(map(_in_lines, found))


def _in_lines(block: str) -> str:
    """OpenSSL skips a block that has lost its line ends, as one that was pasted into a form has."""
    _, begin, body, end, _ = block.split("-----")
    lines = re.findall(".{1,64}", "".join(body.split()))
    return "\n".join([f"-----{begin}-----", *lines, f"-----{end}-----\n"])


@lru_cache(maxsize=8)
def _warn_of_block(path: Path, text: str, what: str) -> None:
    advice = "only plain certificates count; openssl x509 and openssl pkcs7 -print_certs convert others"
    logging.getLogger("raftkit").warning("%s has %s, which is not trusted: %s", path, what, advice)


def has_revocation_list(path: Path) -> bool:
    try:
        return _REVOCATION_LIST in decode_text(read_bytes(path))
    except (OSError, ValueError):
        return False


@lru_cache(maxsize=8)
def _warn_of_revocation_list(path: Path, text: str) -> None:
    """Once for each content. A list is not enforced, because an outdated one would stop the cluster."""
    logging.getLogger("raftkit").warning("%s %s; %s", path, IGNORED_LIST, IGNORED_LIST_HINT)


def load_own(context: ssl.SSLContext, cert: Path, key: Path | None) -> None:
    """Load this node's certificate into ``context``. Without ``key``, the key is in ``cert``.

    Raises: ValueError with the file and its problem.
    """
    # Read the files here first, because OpenSSL does not limit their size.
    files = [(cert, _content_of(cert)), (key or cert, _content_of(key or cert))]
    try:
        context.load_cert_chain(cert, key, password=_no_password)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError; its text contains no secrets
        raise ValueError(_why_unusable(*files) or _reason(error)) from None


def _content_of(path: Path) -> bytes:
    """Read the file. Raises: ValueError if it cannot be read or is too large."""
    try:
        return read_bytes(path)
    except (OSError, TooLarge) as error:
        raise ValueError(f"{path} cannot be read: {getattr(error, 'strerror', None) or error}") from None


def _no_password() -> str:
    raise ValueError("the key is encrypted")  # without this callback, OpenSSL would prompt on the terminal


def _reason(error: OSError | ValueError) -> str:
    known = {
        "KEY_VALUES_MISMATCH": "the key is that of another certificate",
        None: getattr(error, "strerror", None) or str(error),
    }
    reason = getattr(error, "reason", None)
    return known.get(reason, str(reason))


def _why_unusable(cert: tuple[Path, bytes], key: tuple[Path, bytes]) -> str | None:
    """The problem with a pair of files that OpenSSL refused; None if it is not obvious."""
    for (path, data), what, mark in ((cert, "certificate", "CERTIFICATE-----"), (key, "key", "PRIVATE KEY-----")):
        if _is_binary(data):
            return f"{path} {_BINARY}"
        if data.startswith((b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")):
            return f"{path} begins with a byte order mark: save it as ASCII, or as UTF-8 without one"
        text = data.decode("latin-1")
        if mark not in text:
            return f"{path} has no PEM {what}"
        if text.count("-----BEGIN") != text.count("-----END"):
            return f"{path} is cut off"
    return None


def _is_binary(data: bytes) -> bool:
    # DER and PKCS#12 begin with 0x30, the tag of an ASN.1 sequence.
    return data.startswith(b"\x30") and b"-----BEGIN" not in data


__all__ = ["load_own", "read_certificates"]
