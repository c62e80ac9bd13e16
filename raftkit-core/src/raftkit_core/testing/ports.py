"""Ports for nodes and servers of a test, on the loopback address.

The ports lie below the ephemeral range, so that no outgoing connection takes one while its server is down. The id of a
process chooses its range and where in it the process begins, which keeps parallel test processes apart. A process
reuses a port only after 500 others.
"""

from __future__ import annotations

import os
import socket
from itertools import count as counted

LOCAL = "127.0.0.1"
FIRST = 10_000
RANGES = 20
PORTS_PER_RANGE = 500

_STRIDE = 191  # its multiples spread evenly over a range
_next = counted()


def free_ports(count: int) -> list[int]:
    """Return ``count`` different ports that are free now."""
    turn, number = divmod(os.getpid(), RANGES)
    first = FIRST + number * PORTS_PER_RANGE
    found: list[int] = []
    for _ in range(PORTS_PER_RANGE):
        if len(found) == count:
            break
        port = first + (turn * _STRIDE + next(_next)) % PORTS_PER_RANGE
        if _is_free(port):
            found.append(port)
    if len(found) < count:
        raise OSError(f"no {count} free ports between {first} and {first + PORTS_PER_RANGE}")
    return found


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        if os.name == "posix":  # servers set this option too; with it, a port in TIME_WAIT counts as free
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOCAL, port))
        except OSError:
            return False
    return True


def free_urls(count: int) -> list[str]:
    """Like :func:`free_ports`, but return an ``http:`` URL for each port."""
    return [f"http://{LOCAL}:{port}" for port in free_ports(count)]
