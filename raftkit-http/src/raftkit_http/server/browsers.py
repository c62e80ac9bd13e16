"""Recognises the requests that a browser sends for a page of another site.

Such a page cannot read the response. But it can tell success from failure, for example with ``<object>``, and so learn
which keys exist. Only some of its requests have ``Origin``; the others are known by their ``Sec-Fetch-*`` headers.
"""

from contextlib import suppress
from ipaddress import IPv6Address, ip_address

from aiohttp import hdrs, web

from raftkit_http.protocol.schema import JSON_TYPE

_OTHER_SITES = ("cross-site", "same-site")
"""The same site may be another port of this machine, or another host of its domain."""


def is_for_another_site(request: web.Request, *, shows_data: bool) -> bool:
    """Whether the browser says that another site has caused the request, and it is not a followed link.

    A script can open pages too, and notices which of them are downloads. So a link to stored data needs a click.
    """
    headers = request.headers
    if headers.get("Sec-Fetch-Site") not in _OTHER_SITES:
        return False
    is_link = headers.get("Sec-Fetch-Mode") == "navigate" and headers.get("Sec-Fetch-Dest") == "document"
    return not is_link or (shows_data and headers.get("Sec-Fetch-User") != "?1")


def may_be_for_any_site(request: web.Request, host: str) -> bool:
    """Whether a browser has reached this machine under ``host`` without saying for which site.

    Browsers send ``Sec-Fetch-*`` to HTTPS and to the usual loopback addresses, but not to ``[::ffff:127.0.0.1]`` or
    ``0.0.0.0``, which reach a node on loopback too. Programs may use these. Some of them call themselves Mozilla, but
    do not name a language as well, while a page can remove neither header.
    """
    headers = request.headers
    return (
        hdrs.ACCEPT_LANGUAGE in headers
        and headers.get(hdrs.USER_AGENT, "").startswith("Mozilla/")
        and "Sec-Fetch-Site" not in headers
        and headers.get(hdrs.CONTENT_TYPE) != JSON_TYPE  # /ui sends it; another site would need permission
        and _is_alias_of_loopback(host)
    )


def _is_alias_of_loopback(host: str) -> bool:
    with suppress(ValueError):
        address = ip_address(host)
        mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
        return address.is_unspecified if mapped is None else mapped.is_loopback or mapped.is_unspecified
    return False
