"""Raises the limit of open files for the process of a node."""

import logging
import sys

log = logging.getLogger("raftkit.node")

WANTED = 16_384
"""Open files that a node needs: two listeners with 6,400 connections each, calls to peers, and storage."""


def raise_limit() -> None:
    """Raise the soft limit of open files to :data:`WANTED`, or to the hard limit if that is lower.

    The default on many systems is only 1,024.
    """
    if sys.platform == "win32":
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    unlimited = resource.RLIM_INFINITY
    raised = WANTED if hard == unlimited else min(WANTED, hard)
    if soft == unlimited or soft >= raised:
        return
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (raised, hard))
    except (OSError, ValueError) as error:
        log.warning("the limit of open files stays at %d: %s", soft, error)
    else:
        log.info("the limit of open files is raised from %d to %d", soft, raised)
