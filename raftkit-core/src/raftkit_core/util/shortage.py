"""Tells a lack of memory, files or threads from an error in the data.

An application's validator or index lambda may raise anything, and raftkit then refuses the value or does without. That
is right only if every node gets the same error. A shortage strikes one process at one moment, so it must reach the
caller, or stop the node.
"""

import errno

_CODES = (errno.ENOMEM, errno.EMFILE, errno.ENFILE)


class NoThread(RuntimeError):
    """The system has refused a new thread, so the work for it will not run."""

    def __str__(self) -> str:
        return "cannot start a thread: the process has reached its limit of threads or memory"


def is_shortage(error: BaseException | None) -> bool:
    return isinstance(error, MemoryError | NoThread) or (isinstance(error, OSError) and error.errno in _CODES)


def raise_if_shortage(error: BaseException) -> None:
    if is_shortage(error):
        raise error


class suppress_data_errors:  # noqa: N801 (named like contextlib.suppress)
    """Like ``suppress(Exception)``, but a shortage is raised."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, Exception) and not is_shortage(error)
