"""The text in which IP addresses, URLs and e-mail addresses are stored and hashed.

Nodes compare hashes of this text, so it must not change with the version of Python or of a library. Two rules see to
that:

- raftkit spells IP addresses and named e-mail addresses itself. A URL is the text that pydantic has made of it once.
- If commands run on the leader, a committed value keeps the text in which it was stored, until a command writes it
  again. A node could not respell it while reading: nodes that replay one log from different snapshots would then get
  different hashes of its outcomes.

Up to 0.1.23, raftkit stored ``str(value)``. Before Python 3.13, that gave ``::ffff:c000:201`` for ``::ffff:192.0.2.1``.
"""

import re
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from struct import unpack
from typing import Any

from raftkit_core.replicated.encoding.models import is_name_email

MAPPED_PREFIX = "::ffff:"
"""The start of every IPv6 address that stands for an IPv4 address, in either spelling."""

_ZERO_GROUPS = re.compile(r"(?:^|:)0(?::0)+(?::|$)")


class Spelling(Enum):
    CURRENT = auto()
    BEFORE_PYTHON_3_13 = auto()


_forced: ContextVar[Spelling | None] = ContextVar("spelling", default=None)
_other_texts: ContextVar[set[str] | None] = ContextVar("other_texts", default=None)
_kept_texts: dict[int, str] = {}
"""The stored text of each committed value that is spelled differently today, by the value's id."""


def text_of(value: Any) -> str:
    """Return the text to store for an address, a network, a URL or a ``NameEmail``."""
    if (forced := _forced.get()) is not None:
        return text_in(forced, value)
    return _kept_texts.get(id(value)) or text_in(Spelling.CURRENT, value)


def text_in(spelling: Spelling, value: Any) -> str:
    match value:
        case IPv4Network() | IPv6Network():
            return f"{_address_text(value.network_address, spelling)}/{value.prefixlen}"
        case IPv4Interface() | IPv6Interface():
            return f"{_address_text(value, spelling)}/{value.network.prefixlen}"
        case IPv4Address() | IPv6Address():
            return _address_text(value, spelling)
    if is_name_email(type(value)):
        name = f'"{value.name}"' if "@" in value.name else value.name
        return f"{name} <{value.email}>"
    return str(value)


def _address_text(address: IPv4Address | IPv6Address, spelling: Spelling) -> str:
    """RFC 5952: the first of the longest runs of zero groups is left out, and a mapped IPv4 address has dots."""
    if isinstance(address, IPv4Address):
        return ".".join(map(str, address.packed))
    scope = f"%{address.scope_id}" if address.scope_id else ""
    if address.ipv4_mapped is not None and spelling is Spelling.CURRENT:
        return MAPPED_PREFIX + _address_text(address.ipv4_mapped, spelling) + scope
    text = ":".join(f"{group:x}" for group in unpack(">8H", address.packed))
    zeros = max(_ZERO_GROUPS.finditer(text), key=lambda run: run[0].count("0"), default=None)
    if zeros is not None:
        text = f"{text[: zeros.start()]}::{text[zeros.end() :]}"
    return text + scope


def stored_name_email(kind: Any, text: str) -> Any:
    """The inverse of :func:`text_of`. A later validator of e-mail addresses might refuse or change a stored one."""
    name, _, email = text.removesuffix(">").rpartition(" <")
    return kind(name[1:-1] if "@" in name else name, email)


@contextmanager
def spelled(spelling: Spelling) -> Iterator[None]:
    """Give all values in the block this spelling, to find what was stored in it."""
    token = _forced.set(spelling)
    try:
        yield
    finally:
        _forced.reset(token)


def keep_text(value: object, text: str) -> None:
    """Let :func:`text_of` return ``text`` for this very object."""
    _kept_texts[id(value)] = text
    weakref.finalize(value, _kept_texts.pop, id(value)).atexit = False


def note_other_text(text: str) -> None:
    """Report that a value was read from ``text``, and is spelled differently from now on."""
    if (found := _other_texts.get()) is not None and not found:
        found.add(text)


@contextmanager
def noting_other_text() -> Iterator[set[str]]:
    """Yield a set that gets the first text for which :func:`note_other_text` is called in the block."""
    token = _other_texts.set(found := set[str]())
    try:
        yield found
    finally:
        _other_texts.reset(token)
