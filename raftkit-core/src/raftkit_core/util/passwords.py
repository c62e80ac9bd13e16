"""Hides the passwords in a URL, which may be invalid: people paste passwords without escaping them."""

from __future__ import annotations

import re

REDACTED = "***"
ESCAPING_HINT = "in a password, write %2F for /, %3F for ?, %23 for # and %40 for @"

_SCHEME = r"[A-Za-z][\w+.-]*"
_USERINFO = re.compile(rf"((?:^|[?&]\w+=){_SCHEME}://[^/?#:]*):[^/?#]*@")
_UP_TO_LAST_AT = re.compile(r"^([^:]*:(?://[^:]*:)?).*@", re.DOTALL)
_WITHOUT_AT = re.compile(rf"^({_SCHEME}://(?![\da-f:]*(?:[/?]|$))(?::|[\w-]+:(?=[^/?,]*:)))[^@]*$", re.IGNORECASE)
"""A password that runs into the host. That shows by a missing name or a second colon, unless it is an IPv6 address."""
_LONE_USER = re.compile(rf"^({_SCHEME}://)[^/?#:]+@(?!.*[?&]password_(?:env|file)=)")
"""A user name without any password is often a password itself."""
_SECRET_OPTION = re.compile(r"((?:password|passwd|secret|token|api_?key)=).*?(?=&\w+=|\Z)", re.IGNORECASE | re.DOTALL)


def has_stray_at(text: str) -> bool:
    """Whether an ``@`` may end a password that a parser takes for a port, a path or options."""
    rest = _USERINFO.sub(r"\1:", text)
    return ":" in rest.rpartition("@")[0].replace("://", "", 1) and text.count(":") > 1


def masked(text: str) -> str:
    text = _WITHOUT_AT.sub(rf"\1{REDACTED}", text)
    if has_stray_at(text):
        # The last @ may also be a part of a secret option.
        has_option = _SECRET_OPTION.search(text.rpartition("@")[0]) is not None
        text = _UP_TO_LAST_AT.sub(rf"\1{REDACTED}@", text[: text.rindex("@") + 1] if has_option else text)
    text = _LONE_USER.sub(rf"\1{REDACTED}@", text)
    return _SECRET_OPTION.sub(rf"\1{REDACTED}", _USERINFO.sub(rf"\1:{REDACTED}@", text))
