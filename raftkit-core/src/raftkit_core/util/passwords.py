"""Hides the passwords in a URL, which may be invalid: people paste passwords without escaping them."""

import os
import re
from urllib.parse import unquote

REDACTED = "***"
ESCAPING_HINT = "in a password, write %2F for /, %3F for ?, %23 for # and %40 for @"
TOKEN = r"(?<![\w-])raftkit_[\w-]{43}(?![\w-]|[./]\w)"
"""A word of this form that goes on with an extension or a slash is part of a path."""
PEM = r"-----BEGIN|LS0tLS1CRUdJTi|M[A-H].CAQ|MI[GH].AgE|MII...IBA"
"""How a PEM file begins, as text and in base64; and how the base64 of a private key begins, by its length."""

_SCHEME = r"[A-Za-z][\w+.-]*"
_END_OF_SCHEME = re.compile(r"(?<=\w)://")
_USERINFO = re.compile(rf"((?:^|[?&]\w+=){_SCHEME}://[^/?#:]*):[^/?#]*@")
_UP_TO_LAST_AT = re.compile(r"^([^:]*:(?:(?<=\w:)//[^:]*:)?).*@", re.DOTALL)
_WITHOUT_AT = re.compile(rf"^({_SCHEME}://(?![\da-f:]*(?:[/?]|$))(?::|[\w-]+:(?=[^/?,]*:)))[^@]*$", re.IGNORECASE)
"""A password that runs into the host. That shows by a missing name or a second colon, unless it is an IPv6 address."""
_LONE_USER = re.compile(rf"^({_SCHEME}://)[^/?#:]+@(?!.*[?&]password_(?:env|file)=)")
"""A user name without any password is often a password itself."""
_SECRET_OPTION = re.compile(
    rf"((?i:password|passwd|secret|token|api_?key)=|=(?=[^&=]*?(?:{TOKEN}|{PEM}))).*?(?=&\w+=|\Z)", re.DOTALL
)
"""An option that is a secret by its name, or by its value."""
_PASSWORD_SOURCE = re.compile(r"(password_(env|file)=)(.*?)(?=&\w+=|\Z)", re.DOTALL)


def has_stray_at(text: str) -> bool:
    """Whether an ``@`` may end a password that a parser takes for a port, a path or options."""
    before_at = _USERINFO.sub(r"\1:", text).rpartition("@")[0]
    return ":" in _END_OF_SCHEME.sub("", before_at, count=1) and text.count(":") > 1


def _shown_source(option: re.Match[str]) -> str:
    """A value that names no variable or file may be the password itself."""
    name = unquote(option[3])
    exists = name in os.environ if option[2] == "env" else os.path.exists(name)
    return option[0] if exists else option[1] + REDACTED


def without_secret(text: str) -> str:
    """``text`` up to the first access token or private key in it."""
    return re.sub(rf"(?s)(?:{TOKEN}|{PEM}).*", REDACTED, text)


def masked(text: str) -> str:
    text = _WITHOUT_AT.sub(rf"\1{REDACTED}", text)
    if has_stray_at(text):
        # The last @ may also be a part of a secret option.
        has_option = _SECRET_OPTION.search(text.rpartition("@")[0]) is not None
        text = _UP_TO_LAST_AT.sub(rf"\1{REDACTED}@", text[: text.rindex("@") + 1] if has_option else text)
    text = _PASSWORD_SOURCE.sub(_shown_source, _LONE_USER.sub(rf"\1{REDACTED}@", text))
    return _SECRET_OPTION.sub(rf"\1{REDACTED}", _USERINFO.sub(rf"\1:{REDACTED}@", text))
