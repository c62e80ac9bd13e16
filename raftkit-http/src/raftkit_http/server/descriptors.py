"""Limits the connections of a listener to the file descriptors that the process may open."""

import logging
import sys

logger = logging.getLogger("raftkit_http.descriptors")

RESERVED = 256
"""File descriptors kept for storage, snapshots, calls to peers and the application."""
CONNECTIONS_MIN = 64
"""The connection limit is never lower than this, even if descriptors may run out: a node needs this many to work."""
FEW = 256
"""Log a warning if the connection limit is lower than this."""


def connections_allowed(wanted: int, listeners: int = 1) -> int:
    """Return the connection limit for one listener: ``wanted``, or less if the process may not open enough files.
    ``listeners`` is the number of listeners that share the file descriptors."""
    if sys.platform == "win32":
        return wanted
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return wanted
    allowed = max(CONNECTIONS_MIN, (soft - RESERVED) // listeners)
    if allowed >= wanted:
        return wanted
    logger.log(
        logging.WARNING if allowed < FEW else logging.INFO,
        "a listener holds %d connections at most, not %d: the process may open %d files (ulimit -n; hard limit %s)",
        allowed,
        wanted,
        soft,
        "none" if hard == resource.RLIM_INFINITY else hard,
    )
    return allowed
