"""Tells addresses that only this machine can reach from others, and free ports from taken ones."""

import errno
import os
import socket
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


def sockets_at(host: str | None, port: int | None) -> set[socket.SocketKind]:
    """Find out whether a port is taken, for TCP and for UDP. Some libraries do not say why they cannot listen, and
    one that uses a broker, or the server of an application, opens no port at all."""
    taken = set()
    for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:
        try:
            with socket.socket(socket.AF_INET6 if ":" in (host or "") else socket.AF_INET, kind) as probe:
                if kind == socket.SOCK_STREAM and os.name == "posix":  # connections that have just ended do not count
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind((host, port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                taken.add(kind)
    return taken
