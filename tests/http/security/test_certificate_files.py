"""Certificate and key files in common variants work, or the error names the cause."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftkit_core.errors import ConfigError
from raftkit_http.protocol.tls import TlsContexts, warn_if_readable


@pytest.mark.parametrize(
    "saved",
    [
        lambda old, new: b"\xef\xbb\xbf" + old + new,
        lambda old, new: (old + new).decode().encode("utf-16"),
        lambda old, new: old.rstrip() + new,
        lambda old, new: (old + "\n# neue für alle\n".encode() + new).replace(b"\n", b"\r\n"),
    ],
    ids=["byte order mark", "UTF-16", "joined without a line end", "CRLF and a comment"],
)
def test_two_cas_in_one_file_are_both_trusted_however_they_were_concatenated(
    authority: Any, other_authority: Any, saved: Callable[[bytes, bytes], bytes]
) -> None:
    security = authority.node("n1")
    authority.ca_file.write_bytes(saved(authority.ca_file.read_bytes(), other_authority.ca_file.read_bytes()))
    assert len(TlsContexts(security).client.get_ca_certs()) == 2


@pytest.mark.parametrize(
    ("file", "damage", "cause"),
    [
        ("ca", lambda data: data + data[:200], "only 1 of its certificates are whole"),
        ("ca", lambda _: b"", "has no PEM certificate"),
        ("ca", lambda data: ssl.PEM_cert_to_DER_cert(data.decode()), "not PEM"),
        ("cert", lambda data: data.decode().encode("utf-16"), "byte order mark"),
        ("cert", lambda data: ssl.PEM_cert_to_DER_cert(data.decode()), "not PEM"),
        ("cert", lambda data: data[:200], "is cut off"),
        ("key", lambda data: data.decode().encode("utf-16"), "byte order mark"),
        ("key", lambda _: b"", "has no PEM key"),
        ("key", None, "No such file"),
    ],
)
def test_a_file_that_cannot_be_used_is_named_with_the_cause(
    authority: Any, file: str, damage: Callable[[bytes], bytes] | None, cause: str
) -> None:
    security = authority.node("n1")
    path: Path = getattr(security, file)
    if damage is None:
        path.unlink()
    else:
        path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(ConfigError, match=cause) as caught:
        TlsContexts(security)
    assert str(path) in caught.value.message


def test_a_key_that_does_not_match_the_certificate_is_reported(authority: Any) -> None:
    security, other = authority.node("n1"), authority.node("n2")
    security.key.write_bytes(other.key.read_bytes())
    with pytest.raises(ConfigError, match="the key is that of another certificate"):
        TlsContexts(security)


@pytest.mark.skipif(os.name != "posix", reason="file modes are those of POSIX")
@pytest.mark.parametrize(("mode", "own", "other"), [(0o600, 0, 0), (0o640, 1, 0), (0o440, 1, 0), (0o604, 1, 1)])
def test_a_secret_readable_by_others_is_warned_of_once(
    mode: int, own: int, other: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """If another user owns the file, as in a pod, the node needs group read permission, so that causes no warning."""
    for name, told in (("own", own), ("other", other)):
        secret = tmp_path / name
        secret.touch()
        secret.chmod(mode)
        if name == "other":
            monkeypatch.setattr(os, "geteuid", partial(int, os.geteuid() + 1))
        caplog.clear()
        warn_if_readable(secret)
        warn_if_readable(secret)
        assert len(caplog.records) == told, name
