"""Access tokens for client APIs, stored as hashes in a file.

One line per token: ``NAME ROLE sha256:HEX``; ``#`` begins a comment. Deleting a line revokes its token. A token has 256
random bits, so a single SHA-256 is safe: it cannot be guessed, and a slower hash would not help.

A line may go on with ``prefix=TEXT`` (percent-encoded; several times) and ``expires=TIME``. Such a line, and one with
the role ``monitor`` or ``backup``, begins with :data:`SINCE`. Older releases take it for a comment: they refuse that
token, and still follow every other change of the file.

During a rotation a token has a second line, ``#since-0.1.16 NAME sha256:NEW replaces=sha256:OLD``, perhaps with its own
``expires=TIME``. The new secret has the rights of the first line, and is void without it. So a release that takes the
second line for a comment accepts the old secret as before, and its ``token revoke`` revokes both.
"""

import hmac
import os
import re
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import Literal
from urllib.parse import quote, unquote

import msgspec

from raftkit_core.errors import ConfigError
from raftkit_core.util.durable_files import follow_own_links, write_durably, write_for_same_readers
from raftkit_core.util.shell_words import shell_word
from raftkit_core.util.text_files import TooLarge, decode_text, read_bytes
from raftkit_core.util.token_secrets import new_secret

if sys.platform != "win32":
    import fcntl

Role = Literal["read", "write", "admin", "monitor", "backup"]
"""``monitor`` sees status and metrics, ``backup`` also saves snapshots. ``read`` sees status, metrics and data, and
``write`` also changes data. ``admin`` may do everything."""

SINCE = "#since-0.1.15"
"""The first word of a line that older releases must ignore."""
ROTATION = "#since-0.1.16"
"""The first word of the line with a token's new secret."""
PREFIXES_MAX = 32
PREFIX_BYTES_MAX = 512
TOKENS_MAX = 1000
TOKENS_FILE_BYTES_MAX = 1024 * 1024
SECRET_CHARS_MAX = 512
"""Longer secrets are refused without hashing."""
NO_TOKENS = "# no tokens: nobody has access\n"
"""Written when the last token is revoked. The file must not be left empty, because an empty file is taken for a
truncated copy."""
FILE_LOCK_TIMEOUT = 10.0
"""Maximum time to wait for other processes that change the file."""
LOCK_POLL_SECONDS = 0.02
"""Interval between attempts to lock the file, since flock has no timeout. Only CLI commands wait here, never a node's
event loop."""

_TOKEN_NAME = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
_LINE = re.compile(
    rf"(?P<name>{_TOKEN_NAME})\s+(?P<role>read|write|admin|monitor|backup)"
    r"\s+sha256:(?P<hash>[0-9a-f]{64})(?P<options>\s+(?:prefix|expires)=.*)?"
)
_ROTATION_LINE = re.compile(
    rf"\s*{re.escape(ROTATION)}\s+(?P<name>{_TOKEN_NAME})\s+sha256:(?P<new>[0-9a-f]{{64}})"
    r"\s+replaces=sha256:(?P<old>[0-9a-f]{64})(?:\s+expires=(?P<expires>\S+))?\s*"
)


class Token(msgspec.Struct, frozen=True):
    """One line of the file: name, role, and SHA-256 of the token.

    A token with ``prefixes`` is restricted to the keys, locks and methods whose names begin with one of them. They are
    sorted, and none begins with another. The token is refused from the time ``expires`` on.
    """

    name: str
    role: Role
    digest: bytes
    prefixes: tuple[str, ...] = ()
    expires: datetime | None = None

    @property
    def has_expired(self) -> bool:
        return self.expires is not None and time.time() >= self.expires.timestamp()

    def __repr__(self) -> str:
        return f"Token({self.name!r}, {self.role!r})"


class TokenTable:
    """The tokens of one file. Immutable: a changed file gives a new table. A token that is being rotated has two
    entries, of which the later one is its new secret."""

    def __init__(self, tokens: tuple[Token, ...]) -> None:
        self.tokens = tokens
        self._known = {(token.name, token.digest): token for token in tokens}
        self.fingerprint = sha256("\n".join(sorted(map(_line_of, tokens))).encode()).hexdigest()[:16]
        """Equal for tables with the same tokens and rights, whatever the order of lines and the comments."""

    def holds(self, token: Token) -> bool:
        """Whether exactly this token, with these rights, is still valid."""
        return self.current(token) == token

    def current(self, token: Token) -> Token | None:
        """Return the entry with the name and the secret of ``token``, whose rights may differ; None if it is gone."""
        return self._known.get((token.name, token.digest))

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
    lines = [(number, entry) for number, line in enumerate(text.split("\n"), 1) if line and (entry := _entry(line))]
    if len(lines) > TOKENS_MAX:
        raise ConfigError(f"{origin} holds {len(lines)} tokens, more than {TOKENS_MAX}")
    tokens: dict[str, Token] = {}
    for number, line in lines:
        match = _LINE.fullmatch(line)
        if match is None:
            raise ConfigError(
                f"{origin} line {number} is not NAME ROLE sha256:HEX",
                hint="raftkit token new writes such a line; the token itself does not belong into this file",
            )
        if match["name"] in tokens:
            raise ConfigError(f"{origin} line {number}: the token {match['name']!r} exists already")
        try:
            tokens[match["name"]] = _token_of(match)
        except ValueError as error:
            raise ConfigError(f"{origin} line {number}: {error}", hint="raftkit token new writes such a line") from None
    return TokenTable((*tokens.values(), *_new_secrets(text, tokens, origin)))


def _new_secrets(text: str, tokens: dict[str, Token], origin: str) -> Iterable[Token]:
    """Return an entry for the new secret of each of ``tokens`` that is being rotated. Raises: ConfigError."""
    found: dict[str, Token] = {}
    for number, line in enumerate(text.split("\n") if ROTATION in text else (), 1):
        if not line.lstrip().startswith(ROTATION):
            continue
        try:
            if (match := _ROTATION_LINE.fullmatch(line)) is None:
                raise ValueError("it is not NAME sha256:HEX replaces=sha256:HEX")
            old = tokens.get(match["name"])
            if old is None or old.digest.hex() != match["old"]:
                continue
            if old.name in found:
                raise ValueError(f"the token {old.name!r} has a new secret already")
            expires = old.expires if match["expires"] is None else parse_expiry(match["expires"])
        except ValueError as error:
            raise ConfigError(
                f"{origin} line {number}: {error}", hint="raftkit token rotate writes such a line"
            ) from None
        found[old.name] = msgspec.structs.replace(old, digest=bytes.fromhex(match["new"]), expires=expires)
    return found.values()


def _entry(line: str) -> str:
    """Return the part of ``line`` that describes a token; "" for a comment."""
    entry = line.strip().removeprefix(SINCE).lstrip()
    return "" if entry.startswith("#") else entry


def _token_of(match: re.Match[str]) -> Token:
    """Raises: ValueError, which quotes nothing of the line."""
    role: Role = match["role"]  # type: ignore[assignment]  # the pattern allows no other
    prefixes = []
    expires = None
    for option in (match["options"] or "").split(maxsplit=PREFIXES_MAX + 1):
        kind, _, value = option.partition("=")
        if kind == "prefix":
            prefixes.append(unquote(value, errors="surrogateescape"))
        elif kind == "expires" and expires is None:
            expires = parse_expiry(value)
        else:
            raise ValueError("only prefix=TEXT and one expires=TIME may follow the hash")
    return Token(match["name"], role, bytes.fromhex(match["hash"]), _checked(prefixes, role), expires)


def _line_of(token: Token) -> str:
    options = [f"prefix={quote(prefix)}" for prefix in token.prefixes]
    if token.expires is not None:
        options.append(f"expires={token.expires.astimezone(UTC).isoformat()}")
    line = " ".join([token.name, token.role, f"sha256:{token.digest.hex()}", *options])
    return f"{SINCE} {line}" if options or token.role in ("monitor", "backup") else line


def _checked(prefixes: Iterable[str], role: Role) -> tuple[str, ...]:
    """Return ``prefixes`` sorted, without those that begin with another. Raises: ValueError."""
    given = sorted(prefixes)
    if given and role not in ("read", "write"):
        raise ValueError(f"prefixes need the role read or write, because {role} concerns the whole cluster")
    if len(given) > PREFIXES_MAX:
        raise ValueError(f"a token has at most {PREFIXES_MAX} prefixes")
    kept: list[str] = []
    for prefix in given:
        if not prefix.isprintable() or not 0 < len(prefix.encode()) <= PREFIX_BYTES_MAX:
            raise ValueError(f"a prefix is 1 to {PREFIX_BYTES_MAX} bytes of printable text")
        if not kept or not prefix.startswith(kept[-1]):
            kept.append(prefix)
    return tuple(kept)


def parse_expiry(text: str) -> datetime:
    """Parse a date or time of ISO 8601, which is in UTC unless it names a zone. Raises: ValueError."""
    try:
        found = datetime.fromisoformat(text)
        return found.astimezone(UTC) if found.tzinfo else found.replace(tzinfo=UTC)
    except ValueError, OverflowError:
        raise ValueError("an expiry is a date such as 2031-01-31, or a time such as 2031-01-31T18:00+01:00") from None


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
        data = read_bytes(path, TOKENS_FILE_BYTES_MAX)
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


def new_token(
    path: Path, name: str, role: Role, *, prefixes: Iterable[str] = (), expires: datetime | None = None
) -> str:
    """Create a token, add its hash to the file at ``path`` (created with mode 0600 if missing), and return the secret.

    Raises: ConfigError: the name is invalid or taken, the prefixes are invalid, or the file cannot be read or written.
    """
    secret = new_secret()
    if not re.fullmatch(_TOKEN_NAME, name):
        raise ConfigError(f"{name[:80]!r} is not a valid name for a token", hint="use 1 to 63 of A-Z a-z 0-9 . _ -")
    try:
        line = _line_of(Token(name, role, sha256(secret.encode()).digest(), _checked(prefixes, role), expires))
    except ValueError as error:
        raise ConfigError(f"the token {name} cannot be made: {error}") from None
    with changing(path):
        before = _read(path) if path.exists() else ""
        if any(token.name == name for token in parse_tokens(before, origin=str(path)).tokens):
            raise ConfigError(
                f"{path}: the token {name!r} exists already",
                hint=f"to replace its secret: raftkit token rotate {name}; if nobody has its secret:"
                f" raftkit token revoke {name}, then run this command again",
            )
        text = before + ("" if not before or before.endswith("\n") else "\n") + line + "\n"
        parse_tokens(text, origin=str(path))
        _write(path, text)
    return secret


def begin_rotation(path: Path, name: str, *, expires: datetime | None = None) -> tuple[str, Token]:
    """Give the token ``name`` a second secret, and return that secret and its entry. Without ``expires``, it expires
    with the old one.

    Raises: ConfigError if there is no such token, if it has two secrets already, or if the new one would have expired.
    """
    secret = new_secret()
    with changing(path):
        text = _read(path)
        old = _only_entry_of(name, text, path)
        line = f"{ROTATION} {name} sha256:{sha256(secret.encode()).hexdigest()} replaces=sha256:{old.digest.hex()}"
        if expires is not None:
            line += f" expires={expires.astimezone(UTC).isoformat()}"
        text = _with_lines(text, name, [_line_of(old), line])
        _, new = _entries_of(name, text, path)
        if new.has_expired:
            raise ConfigError(
                f"the token {name} has expired",
                hint=f"give the new secret its own expiry: raftkit token rotate {name} --expires DATE",
            )
        _write(path, text)
    return secret, new


def check_no_rotation(path: Path, name: str) -> None:
    """Raises: ConfigError unless the token ``name`` has exactly one secret."""
    _only_entry_of(name, _read(path), path)


def end_rotation(path: Path, name: str, *, keep: Literal["old", "new"]) -> None:
    """Revoke one of the two secrets of the token ``name``. Raises: ConfigError unless it has two."""
    with changing(path):
        text = _read(path)
        old, *others = _entries_of(name, text, path)
        if not others:
            raise ConfigError(
                f"the token {name} has only one secret", hint=f"raftkit token rotate {name} makes another"
            )
        _write(path, _with_lines(text, name, [_line_of(old if keep == "old" else others[0])]))


def revoke_token(path: Path, name: str) -> None:
    """Remove the lines of ``name`` from the file. Raises: ConfigError if there is none."""
    with changing(path):
        text = _read(path)
        _entries_of(name, text, path)
        _write(path, _with_lines(text, name, []))


def replace_token(path: Path, name: str, entry: Token | None) -> None:
    """Make ``entry`` the only one of ``name`` in the file; with None, remove that token. Raises: ConfigError."""
    with changing(path):
        _write(path, _with_lines(_read(path), name, [] if entry is None else [_line_of(entry)]))


def _entries_of(name: str, text: str, path: Path) -> list[Token]:
    """Return the entry of the token ``name``, and then that of its new secret if it has one. Raises: ConfigError."""
    found = [token for token in parse_tokens(text, origin=str(path)).tokens if token.name == name]
    if not found:
        raise ConfigError(f"{path} has no token {name[:80]!r}", hint="raftkit token list")
    return found


def _only_entry_of(name: str, text: str, path: Path) -> Token:
    entry, *others = _entries_of(name, text, path)
    if others:
        raise ConfigError(
            f"a rotation is under way: the token {name} has a new secret already",
            hint=f"once its programs have that secret: raftkit token rotate {name} --finish; to revoke it:"
            f" raftkit token rotate {name} --cancel",
        )
    return entry


def _with_lines(text: str, name: str, lines: list[str]) -> str:
    """Return ``text`` with ``lines`` in place of those of the token ``name``."""
    kept: list[str] = []
    for line in text.split("\n"):
        if _entry(line).split()[:1] == [name]:
            kept += lines
        elif line.split()[:2] != [ROTATION, name]:
            kept.append(line)
    return "\n".join(kept)


def _write(path: Path, text: str) -> None:
    try:
        write_for_same_readers(follow_own_links(path), (text if text.strip() else NO_TOKENS).encode())
    except OSError as error:
        raise ConfigError(f"the tokens file {path} cannot be written: {error.strerror or error}") from None


@contextmanager
def changing(path: Path) -> Iterator[None]:
    """Lock the tokens file against other writers. Readers need no lock: they see the old file or the new one.

    Locks the folder, because a replaced file would lose its lock. Works only on POSIX systems.

    Raises: ConfigError if another process keeps the lock, or the folder cannot be used.
    """
    if sys.platform == "win32":
        yield
        return
    path = follow_own_links(path)
    try:
        folder = os.open(path.parent, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigError(f"the folder {path.parent} cannot be opened: {error.strerror or error}") from None
    try:
        give_up_at = time.monotonic() + FILE_LOCK_TIMEOUT
        while not _locked(folder):
            if time.monotonic() >= give_up_at:
                raise ConfigError(
                    f"another process has been changing {path} for {FILE_LOCK_TIMEOUT:g} s",
                    hint=f"see who: fuser -v {shell_word(path.parent)}",
                )
            time.sleep(LOCK_POLL_SECONDS)
        yield
    finally:
        os.close(folder)  # also releases the lock


def _locked(folder: int) -> bool:
    try:
        if sys.platform != "win32":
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
