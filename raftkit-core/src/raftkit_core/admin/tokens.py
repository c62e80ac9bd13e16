"""Access tokens for client APIs, stored as hashes in a file.

One line per token: ``NAME ROLE sha256:HEX``; ``#`` begins a comment. Deleting a line revokes its token. A token has 256
random bits, so a single SHA-256 is safe: it cannot be guessed, and a slower hash would not help.

Roles: ``read`` reads data and status, ``write`` also writes, ``admin`` also changes the cluster.
"""

from __future__ import annotations

import hmac
import os
import re
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Literal

import msgspec

from raftkit_core.errors import ConfigError
from raftkit_core.util.durable_files import write_durably
from raftkit_core.util.text_files import TooLarge, decode_text, read_bytes

try:
    import fcntl
except ImportError:  # not a POSIX system
    fcntl = None  # type: ignore[assignment]

Role = Literal["read", "write", "admin"]

PREFIX = "raftkit_"
"""Start of every token, so that scanners for leaked secrets find them."""
TOKENS_MAX = 1000
FILE_BYTES_MAX = 1024 * 1024
SECRET_CHARS_MAX = 512
"""Longer secrets are refused without hashing."""
NO_TOKENS = "# no tokens: nobody has access\n"
"""Written when the last token is revoked. The file must not be left empty, because an empty file is taken for a
truncated copy."""
LOCK_SECONDS = 10.0
"""Maximum time to wait for other processes that change the file."""
LOCK_POLL_SECONDS = 0.02
"""Interval between attempts to lock the file, since flock has no timeout. Only CLI commands wait here, never a node's
event loop."""

_LINE = re.compile(
    r"(?P<name>[A-Za-z0-9][A-Za-z0-9._-]{0,62})\s+(?P<role>read|write|admin)\s+sha256:(?P<hash>[0-9a-f]{64})"
)


class Token(msgspec.Struct, frozen=True):
    """One line of the file: name, role, and SHA-256 of the token."""

    name: str
    role: Role
    digest: bytes

    def __repr__(self) -> str:
        return f"Token({self.name!r}, {self.role!r})"


class TokenTable:
    """The tokens of one file. Immutable: a changed file gives a new table."""

    def __init__(self, tokens: tuple[Token, ...]) -> None:
        self.tokens = tokens
        self._known = frozenset(tokens)

    def holds(self, token: Token) -> bool:
        """Whether exactly this token, with this role, is still valid."""
        return token in self._known

    def find(self, secret: str) -> Token | None:
        """Return the entry whose hash matches ``secret``, or None. Every entry is compared, in constant time, so that
        the duration reveals nothing about the hashes."""
        if not 0 < len(secret) <= SECRET_CHARS_MAX:
            return None
        digest = sha256(secret.encode("utf-8", "surrogateescape")).digest()
        found = None
        for token in self.tokens:
            if hmac.compare_digest(token.digest, digest):
                found = token
        return found


def parse_tokens(text: str, *, origin: str = "tokens") -> TokenTable:
    """Raises: ConfigError with the line number, but not its text, which may contain a secret."""
    tokens: list[Token] = []
    for number, line in enumerate(text.split("\n"), 1):
        line = line.strip()
        if not line or line.startswith("#"):
            continue
        match = _LINE.fullmatch(line)
        if match is None:
            raise ConfigError(
                f"{origin} line {number} is not NAME ROLE sha256:HEX",
                hint="raftkit token new writes such a line; the token itself does not belong into this file",
            )
        role: Role = match["role"]  # type: ignore[assignment]  # the pattern allows no other
        if any(token.name == match["name"] for token in tokens):
            raise ConfigError(f"{origin} line {number}: the token {match['name']!r} exists already")
        tokens.append(Token(match["name"], role, bytes.fromhex(match["hash"])))
    if len(tokens) > TOKENS_MAX:
        raise ConfigError(f"{origin} holds {len(tokens)} tokens, more than {TOKENS_MAX}")
    return TokenTable(tuple(tokens))


def read_tokens(path: Path) -> TokenTable:
    """Raises: ConfigError."""
    return parse_tokens(_read(path), origin=str(path))


def read_changed_tokens(path: Path) -> TokenTable:
    """Read the file again after it has changed. Unlike :func:`read_tokens`, refuse an empty file: it is probably a
    truncated copy, and would lock out everybody.

    Raises: ConfigError.
    """
    text = _read(path)
    if not text.strip():
        raise ConfigError(
            f"the tokens file {path} is empty", hint="write its lines again; a comment alone (#) revokes every token"
        )
    return parse_tokens(text, origin=str(path))


def _read(path: Path) -> str:
    try:
        data = read_bytes(path, FILE_BYTES_MAX)
    except OSError as error:
        raise ConfigError(
            f"the tokens file {path} cannot be read: {error.strerror or error}", hint="raftkit token new makes one"
        ) from None
    except TooLarge as error:
        raise ConfigError(f"the tokens file {path} cannot be read: {error}") from None
    try:
        return decode_text(data)
    except ValueError as error:
        raise ConfigError(f"the tokens file {path} cannot be read: {error}", hint="save it as UTF-8") from None


def new_token(path: Path, name: str, role: Role) -> str:
    """Create a token, add its hash to the file at ``path`` (created with mode 0600 if missing), and return the secret.

    Raises: ConfigError: the name is invalid or taken, or the file cannot be read or written.
    """
    secret = PREFIX + secrets.token_urlsafe(32)
    line = f"{name} {role} sha256:{sha256(secret.encode()).hexdigest()}"
    if not _LINE.fullmatch(line):
        raise ConfigError(f"{name[:80]!r} is no name for a token", hint="use 1 to 63 of A-Z a-z 0-9 . _ -")
    with changing(path):
        before = ""
        if path.exists():
            before = _read(path)
            parse_tokens(before, origin=str(path))
        text = before + ("" if not before or before.endswith("\n") else "\n") + line + "\n"
        parse_tokens(text, origin=str(path))
        _write(path, text)
    return secret


def revoke_token(path: Path, name: str) -> None:
    """Remove the line of ``name`` from the file. Raises: ConfigError if there is none."""
    with changing(path):
        text = _read(path)
        if not any(token.name == name for token in parse_tokens(text, origin=str(path)).tokens):
            raise ConfigError(f"{path} has no token {name[:80]!r}", hint="raftkit token list")
        kept = "\n".join(line for line in text.split("\n") if line.split()[:1] != [name])
        _write(path, kept if kept.strip() else NO_TOKENS)


def _write(path: Path, text: str) -> None:
    try:
        write_private(path, text)
    except OSError as error:
        raise ConfigError(f"the tokens file {path} cannot be written: {error.strerror or error}") from None


@contextmanager
def changing(path: Path) -> Iterator[None]:
    """Lock the tokens file against other writers. Readers need no lock: they see the old file or the new one.

    Locks the folder, because a replaced file would lose its lock. Works only on POSIX systems.

    Raises: ConfigError if another process keeps the lock, or the folder cannot be used.
    """
    if fcntl is None:
        yield
        return
    try:
        folder = os.open(path.parent, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigError(f"the folder {path.parent} cannot be opened: {error.strerror or error}") from None
    try:
        give_up_at = time.monotonic() + LOCK_SECONDS
        while not _locked(folder):
            if time.monotonic() >= give_up_at:
                raise ConfigError(
                    f"another process has been changing {path} for {LOCK_SECONDS:g} s",
                    hint=f"see who: fuser -v {path.parent}",
                )
            time.sleep(LOCK_POLL_SECONDS)
        yield
    finally:
        os.close(folder)  # also releases the lock


def _locked(folder: int) -> bool:
    try:
        fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return True  # the file system does not support locks, so go on without one
    return True


def write_private(path: Path, text: str, *, replace: bool = True) -> None:
    """Write ``text`` so that only the owner can read it, and readers see the old file or the new one.

    Raises: OSError; FileExistsError if the file exists and ``replace`` is False.
    """
    if not replace and path.exists():
        raise FileExistsError(17, "File exists", str(path))
    write_durably(path, text.encode())


__all__ = ["Role", "Token", "TokenTable", "read_changed_tokens", "read_tokens"]
