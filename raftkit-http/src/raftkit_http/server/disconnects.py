"""Handles the error that aiohttp raises when a client has disconnected.

aiohttp keeps that error in a future or a stream, to which the error's traceback refers. This cycle holds the frames of
the request, with its body and its response, until a full garbage collection, and no byte budget counts them. So code
that catches the error removes the traceback.
"""

from types import TracebackType


class IgnoreDisconnect:
    """Like ``suppress(ConnectionError)``, but also removes the traceback."""

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if not isinstance(error, ConnectionError):
            return False
        release_frames(error)
        return True


def release_frames(error: BaseException | None) -> None:
    """Remove the tracebacks of ``error`` and of the errors that preceded it, so that their frames are freed at once."""
    while error is not None:
        error.__traceback__ = None
        error = error.__context__
