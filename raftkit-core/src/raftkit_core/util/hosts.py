"""Tells addresses that only this machine can reach from others."""

from __future__ import annotations

from ipaddress import ip_address
from urllib.parse import urlsplit


def is_loopback(host: str | None) -> bool:
    try:
        return host == "localhost" or ip_address(host or "").is_loopback
    except ValueError:
        return False


def is_on_this_machine(address: str) -> bool:
    """Whether the URL ``address`` has a loopback host, or is one of the memory network."""
    try:
        return address.startswith("memory:") or is_loopback(urlsplit(address).hostname)
    except ValueError:
        return False
