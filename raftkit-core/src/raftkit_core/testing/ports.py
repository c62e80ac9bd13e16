"""Ports for nodes and servers of a test, on the loopback address.

The ports lie below the ephemeral range, so that no outgoing connection takes one while its server is down. A process
owns a range of them for as long as it lives, by keeping the first port of that range bound. It reuses a port only after
all the others. If more processes run than there are ranges, the later ones share a range with its owner.
"""

import atexit
import os
import socket
from collections.abc import Iterator
from functools import cache
from itertools import cycle, islice

LOCAL = "127.0.0.1"
FIRST = 10_000
RANGES = 20
PORTS_PER_RANGE = 500

RESERVATIONS: list[socket.socket] = []
"""The sockets that reserve a range. They stay open until the process ends, so a check for leaks must ignore them."""


def free_ports(count: int) -> list[int]:
    """Return ``count`` different ports that are free now."""
    candidates = islice(_ports_of(os.getpid()), PORTS_PER_RANGE - 1)
    found = list(islice(filter(_is_free, candidates), count))
    if len(found) < count:
        raise OSError(f"no {count} free ports among the {PORTS_PER_RANGE - 1} of this process")
    return found


def free_urls(count: int) -> list[str]:
    """Like :func:`free_ports`, but return an ``http:`` URL for each port."""
    return [f"http://{LOCAL}:{port}" for port in free_ports(count)]


@cache
def _ports_of(process: int) -> Iterator[int]:
    """Reserve a range, and return its other ports in an endless cycle. A forked child has another ``process``, and so
    reserves its own."""
    firsts = [FIRST + (process + number) % RANGES * PORTS_PER_RANGE for number in range(RANGES)]
    first = next(filter(_reserve, firsts), firsts[0])
    return cycle(range(first + 1, first + PORTS_PER_RANGE))


def _reserve(port: int) -> bool:
    reservation = socket.socket()
    try:
        reservation.bind((LOCAL, port))
    except OSError:
        reservation.close()
        return False
    RESERVATIONS.append(reservation)
    atexit.register(reservation.close)
    return True


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        if os.name == "posix":  # servers set this option too; with it, a port in TIME_WAIT counts as free
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOCAL, port))
        except OSError:
            return False
    return True
