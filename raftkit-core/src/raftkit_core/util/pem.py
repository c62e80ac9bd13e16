"""Reads certificates and keys, including files with byte order marks, missing line ends or other formats."""

from __future__ import annotations

import logging
import os
import re
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path

from raftkit_core.util.text_files import TooLarge, decode_text, read_bytes

_BEGIN = re.compile(r"-----BEGIN (?:X509 |TRUSTED )?CERTIFICATE-----")
_CERTIFICATE = re.compile(r"-----BEGIN ((?:X509 |TRUSTED )?CERTIFICATE)-----[^-]+-----END \1-----")
_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 #]{1,40})-----")
_PASTED_BLOCK = re.compile(
    r"(?<!#)(?<!# )-----BEGIN ([A-Z0-9 #]{1,40})-----(?:[\w+/=\s]|\\n)++-----END \1-----", re.ASCII
)
_PLAIN_BLOCK = re.compile(rb"^-----BEGIN [^-]+-----\r?\n(?:[\w+/=]+\r?\n)++-----END [^-]+-----\r?$", re.MULTILINE)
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


def read_pem(path: Path) -> bytes:
    """The content of a file with certificates or a key, in the form that parsers expect. Raises: OSError, TooLarge."""
    data = read_bytes(path)
    return _repaired(data) or data


def _repaired(data: bytes) -> bytes | None:
    """The blocks of a file that was indented, joined without line ends, or saved with a byte order mark. None if the
    file needs no repair, or has a block that cannot be repaired."""
    try:
        text = decode_text(data)
    except ValueError:
        return None
    blocks = [match[0] for match in _PASTED_BLOCK.finditer(text)]
    if len(blocks) != text.count("-----BEGIN") or len(blocks) == len(_PLAIN_BLOCK.findall(data)):
        return None
    return "".join(map(_in_lines, blocks)).encode()


def _has_plain_block_after_another(data: bytes) -> bool:
    plain = _PLAIN_BLOCK.search(data)
    return plain is not None and b"-----BEGIN" in data[: plain.start()]


def _in_lines(block: str) -> str:
    """OpenSSL skips a block that has lost its line ends, as one that was pasted into a form has."""
    _, begin, body, end, _ = block.split("-----")
    lines = re.findall(".{1,64}", "".join(body.replace("\\n", " ").split()))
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
    """Load this node's certificate into ``context``. Without ``key``, the key is in ``cert``. Both files may be saved
    in the ways that :func:`read_certificates` accepts.

    Raises: ValueError with the file and its problem.
    """
    # Read the files here first, because OpenSSL does not limit their size.
    files = [(cert, _content_of(cert)), (key or cert, _content_of(key or cert))]
    repairs = [_repaired(data) for _, data in files]
    if repairs[0] is not None and _has_plain_block_after_another(files[0][1]):
        with suppress(OSError, ValueError):  # OpenSSL skips the first block, which may be a former certificate
            return context.load_cert_chain(cert, key, password=_no_password)
    try:
        with _file_with(repairs[0], cert) as cert_file, _file_with(repairs[1], key or cert) as key_file:
            context.load_cert_chain(cert_file, key_file, password=_no_password)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError; its text contains no secrets
        if any(repairs):
            with suppress(OSError, ValueError):  # what needed a repair may be something that OpenSSL skips
                context.load_cert_chain(cert, key, password=_no_password)
                return
        cert_read, key_read = ((path, repair or data) for (path, data), repair in zip(files, repairs, strict=True))
        raise ValueError(_why_unusable(cert_read, key_read) or _reason(error)) from None


@contextmanager
def _file_with(content: bytes | None, otherwise: Path) -> Iterator[Path]:
    """``ssl`` loads a certificate and a key only from files. On Linux, the copy of a key never reaches a disk."""
    if content is None:
        yield otherwise
    elif hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("pem"), "wb", buffering=0) as file:
            file.write(content)
            yield Path(f"/proc/self/fd/{file.fileno()}")
    else:
        with tempfile.TemporaryDirectory() as folder:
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


def _reason(error: OSError | ValueError) -> str:
    if "PEM lib" in str(error):
        return "one of them is damaged between its lines BEGIN and END; openssl x509 and openssl pkey show which"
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
