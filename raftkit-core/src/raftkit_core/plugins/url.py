"""Adapter URLs: how a user names an adapter and its options."""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, get_type_hints
from urllib.parse import unquote, urlsplit

from raftkit_core.errors import BadAdapterUrl, UnknownOption
from raftkit_core.util.passwords import ESCAPING_HINT, REDACTED, has_stray_at, masked

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+._-]*)(?=[:?]|\Z)")
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")
_SECRET_NAME = re.compile(r"(password|passwd|secret|token|api_?key)\Z", re.IGNORECASE)
_USERINFO = re.compile(r"(://[^/?#\s:@]*):[^/?#\s@]*@")
_ANYTHING_BEFORE_AT = re.compile(r"(://|:).*@", re.DOTALL)

_SECRET_VALUE = re.compile(r"[?&](?:\w*(?:password|passwd|secret|token|api_?key))=[^&\s]", re.IGNORECASE)

EXAMPLES = "memory:  sqlite:///abs/path.db  sqlite:rel.db  redis://host:6379/0?prefix=n1  http://127.0.0.1:7401"


def holds_secret(text: str) -> bool:
    """Whether ``text`` is a URL that contains a password or a secret option."""
    return _USERINFO.search(text) is not None or _SECRET_VALUE.search(text) is not None


@dataclass(frozen=True, slots=True, repr=False)
class AdapterUrl:
    """A parsed adapter URL.

    - ``memory`` and ``memory:`` are a scheme alone. ``memory:NAME`` has the path ``NAME``.
    - ``sqlite:rel/n1.db`` has the path ``rel/n1.db``, and ``sqlite:///abs/n1.db`` the path ``/abs/n1.db``. Three
      slashes are *absolute*, by the RFC; SQLAlchemy reads them as relative.
    - ``redis://user:pw@host:6379/0?prefix=n1`` has a username, a password, a host, a port, the path ``/0`` and options.
    - In ``http://0.0.0.0:7401?advertise=https://n1:7401``, an option's value is taken as it stands, up to ``&``.
    - ``import:pkg.module:Attr`` has the path ``pkg.module:Attr``.

    ``%XX`` is decoded in path, options and user info; ``+`` is a plus. ``host`` is lower case, without the brackets of
    IPv6. ``text`` is what was written, secrets included; ``repr`` and ``str`` mask them.
    """

    scheme: str
    host: str | None = None
    port: int | None = None
    path: str = ""
    options: Mapping[str, str] = field(default_factory=dict, hash=False)
    text: str = ""
    username: str | None = None
    password: str | None = None

    @classmethod
    def parse(cls, text: str) -> AdapterUrl:
        """Parse ``text``.

        Raises:
            BadAdapterUrl: not a URL, a bad port, an option named twice, a ``#`` or a control character.
        """
        if not text or text != text.strip() or _CONTROL.search(text):
            raise BadAdapterUrl(f"not an adapter URL: {_masked(text)!r}", hint=f"write one like: {EXAMPLES}")
        scheme = _SCHEME.match(text)
        if scheme is None:
            raise BadAdapterUrl(
                f"{_masked(text)!r} has no scheme that says which adapter to use", hint=_scheme_hint(text)
            )
        if "#" in text:
            raise BadAdapterUrl(f"{_masked(text)!r} has a '#', which means nothing here", hint="write %23 for a '#'")
        rest = text[scheme.end() :].removeprefix(":")
        try:
            parts = urlsplit("x:" + rest)
            port = parts.port
        except ValueError as error:
            # urllib's message may quote the part that holds a password, so it is not passed on.
            raise BadAdapterUrl(
                f"the host or port of {_masked(text)!r} cannot be read",
                hint=ESCAPING_HINT if has_stray_at(text) else "write HOST:PORT, with a port up to 65535",
            ) from (None if "@" in text else error)
        with _without_password(text):
            options = _parse_options(text, parts.query)
        return cls(
            scheme=scheme[1].lower(),
            host=parts.hostname or None,
            port=port,
            path=unquote(parts.path),
            options=options,
            text=text,
            username=None if parts.username is None else unquote(parts.username),
            password=None if parts.password is None else unquote(parts.password),
        )

    def masked(self) -> str:
        """``text`` with passwords and secret options replaced by ``***``, for logs and errors."""
        return masked(self.text)

    def __str__(self) -> str:
        return self.masked()

    def __repr__(self) -> str:
        return f"AdapterUrl({self.masked()!r})"

    @property
    def address(self) -> str:
        """``host:port`` as it is written in a URL (brackets around IPv6), without a port if there is none."""
        host = self.host or ""
        shown = f"[{host}]" if ":" in host else host
        return shown if self.port is None else f"{shown}:{self.port}"

    def file_path(self, base: Path | None = None) -> Path:
        """The path as a file; a relative one is under ``base`` (None: the working directory).

        Raises:
            BadAdapterUrl: there is no path, or the path was written as a host (``sqlite://n1.db``).
        """
        if self.host is not None or self.port is not None:
            wanted = f"{self.scheme}:{self.host}{self.path}"
            with _without_password(self.text):
                raise BadAdapterUrl(
                    f"{self} names a host ({self.address}), but {self.scheme} needs a file",
                    hint=f"write {wanted} for a relative path, {self.scheme}:///abs/path for an absolute one",
                )
        if not self.path or self.path.endswith("/") or "\x00" in self.path:
            raise BadAdapterUrl(
                f"{self} names no file",
                hint=f"write {self.scheme}:n1.db for a relative path, {self.scheme}:///abs/path for an absolute one",
            )
        text = self.path
        if os.name == "nt" and re.match(r"/[A-Za-z]:", text):
            text = text[1:]
        return Path(text) if base is None else base / text

    def options_as[T](self, options_type: type[T]) -> T:
        """The options as a frozen msgspec Struct or dataclass; see :func:`convert_options`."""
        return convert_options(self, options_type)

    def require_no_options(self) -> None:
        """Raises: UnknownOption if the URL has any option."""
        with _without_password(self.text):
            _check_known(self, ())


def convert_options[T](url: AdapterUrl, options_type: type[T]) -> T:
    """The url's options as ``options_type``: a msgspec Struct or a dataclass. Its defaults replace missing options.

    Each value is converted to the type of its field. A bool is ``true``, ``false``, ``1``, ``0``, or just the name of
    the option (``?insecure``). Fields named ``*_ms`` take durations (``250ms``, ``5s``), ``*_bytes`` sizes (``64MiB``).

    Raises:
        UnknownOption: an option is not a field of ``options_type``; the error lists those that are.
        BadAdapterUrl: a value is not of its field's type, or an option without a default is missing.
    """
    with _without_password(url.text):
        return _converted(url, options_type)


def _converted[T](url: AdapterUrl, options_type: type[T]) -> T:
    import msgspec

    from raftkit_core.types.units import parse_duration_ms, parse_size_bytes

    fields = _fields_of(options_type)
    _check_known(url, tuple(fields))
    values: dict[str, Any] = {}
    for name, text in url.options.items():
        values[name] = text
        try:
            if not text and _takes_bool(fields[name]):
                values[name] = True
            elif name.endswith("_ms"):
                values[name] = parse_duration_ms(text)
            elif name.endswith("_bytes"):
                values[name] = parse_size_bytes(text)
            else:
                msgspec.convert(text, fields[name], strict=False)
        except (ValueError, msgspec.ValidationError) as error:
            given = "" if _SECRET_NAME.search(name) else f" ({name}={text!r})"
            reason = str(error).partition(" - at ")[0].replace("`", "").replace("Expected", "expected")
            raise BadAdapterUrl(f"option {name} of {url}: {reason}{given}", hint=_choices(name, fields[name])) from None
    try:
        return msgspec.convert(values, options_type, strict=False)
    except msgspec.ValidationError as error:
        reason = str(error).replace("Object missing required field", "missing option").replace("`", "'")
        raise BadAdapterUrl(f"{url}: {reason}", hint=f"known options: {_listed(tuple(fields))}") from None


def _fields_of(options_type: type[Any]) -> dict[str, Any]:
    import msgspec

    described = msgspec.inspect.type_info(options_type)
    if not isinstance(described, msgspec.inspect.StructType | msgspec.inspect.DataclassType):
        raise TypeError(f"options must be a msgspec Struct or a dataclass, not {options_type!r}")
    annotations = get_type_hints(options_type)
    return {item.encode_name: annotations[item.name] for item in described.fields}


def _choices(name: str, annotation: Any) -> str | None:
    """Return a hint that lists the allowed values of an option whose type is a ``Literal``; None for other types."""
    import msgspec

    described = msgspec.inspect.type_info(annotation)
    if isinstance(described, msgspec.inspect.LiteralType):
        return f"write {' or '.join(f'{name}={value}' for value in described.values)}"
    return None


def _takes_bool(annotation: Any) -> bool:
    return annotation is bool or bool in getattr(annotation, "__args__", ())


def _check_known(url: AdapterUrl, known: tuple[str, ...]) -> None:
    for name in url.options:
        if name not in known:
            hint = f"known options: {_listed(known)}" if known else f"{url.scheme} takes no options"
            nearest = did_you_mean(name, known)
            raise UnknownOption(
                f"{url.scheme} has no option {name!r}" + (f"; did you mean {nearest!r}?" if nearest else ""), hint=hint
            )


def did_you_mean(name: str, known: tuple[str, ...] | list[str]) -> str | None:
    """The known name that is most similar to ``name``, if any is similar enough."""
    from difflib import get_close_matches

    found = get_close_matches(name, known, n=1, cutoff=0.6)
    return found[0] if found else None


def _listed(names: tuple[str, ...]) -> str:
    return ", ".join(sorted(names)) or "none"


def _parse_options(text: str, query: str) -> dict[str, str]:
    options: dict[str, str] = {}
    for item in query.split("&") if query else ():
        name, _, value = item.partition("=")
        name = unquote(name)
        if not name:
            raise BadAdapterUrl(f"{_masked(text)!r} has an option without a name", hint="write ?name=value&name=value")
        if name in options:
            raise BadAdapterUrl(f"{_masked(text)!r} has option {name!r} twice", hint=f"keep one {name}=")
        options[name] = unquote(value)
    return options


def _masked(text: str) -> str:
    """Hide the secrets in a URL that could not be parsed: the values of secret options, and everything between ``://``
    and the last ``@``, which may contain a password."""
    return _ANYTHING_BEFORE_AT.sub(rf"\1{REDACTED}@", masked(text))


@contextmanager
def _without_password(text: str) -> Iterator[None]:
    """Replace an error that may quote a piece of a password."""
    try:
        yield
    except (BadAdapterUrl, UnknownOption) as error:
        if not has_stray_at(text):
            raise
        raise type(error)(f"the path or an option of {masked(text)!r} is wrong", hint=ESCAPING_HINT) from None


def _scheme_hint(text: str) -> str:
    if re.match(r"\[?[0-9a-fA-F.:]+\]?:\d+\Z", text):
        return f"write http://{text}"
    if "/" in text or "\\" in text or text.startswith("."):
        return "for a file write sqlite:///abs/path.db or sqlite:rel.db"
    return f"write one like: {EXAMPLES}"
