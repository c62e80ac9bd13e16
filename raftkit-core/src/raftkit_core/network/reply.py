"""The pending response to one request. Unlike an asyncio future, it calls its listener as soon as the result is set,
instead of scheduling a callback on the event loop."""

import asyncio
from collections.abc import Callable, Generator
from typing import Any

_PENDING, _ANSWERED, _FAILED, _CANCELLED = range(4)


class Reply[T]:
    """Like a future with one listener, which is called as soon as the result is set.

    The listener must not raise; an error goes to the loop's exception handler. A reply may be awaited instead, once.
    Subclasses may hold data about the call, which saves an object per call.
    """

    # Defaults are class attributes, which makes instances cheap: every write creates four replies.
    answered: bool = False
    """Whether the request has succeeded, so that ``outcome`` contains its result."""
    failed: bool = False
    """Whether the request has failed, so that ``outcome`` contains its error."""
    outcome: Any = None
    """The result or the error. Only listeners read this attribute; other code calls ``result()``."""
    seconds: float = 0.0
    """Duration of the call, if known."""
    _state: int = _PENDING
    _listener: Callable[[Reply[T], Any], None] | None = None
    _argument: Any = None

    def done(self) -> bool:
        """Whether it has succeeded, failed or been cancelled."""
        return self._state != _PENDING

    def cancelled(self) -> bool:
        return self._state == _CANCELLED

    def set_result(self, value: T) -> None:
        """Set the result; ignored if the reply is done."""
        if self._state:
            return
        self._state = _ANSWERED
        self.answered = True
        self.outcome = value
        listener = self._listener
        if listener is not None:
            self._listener = None
            try:
                listener(self, self._argument)
            except Exception as error:
                _listener_failed(error)

    def set_exception(self, error: BaseException) -> None:
        """Set the error; ignored if the reply is done. asyncio logs no warning if it is never read."""
        if self._state:
            return
        self._state = _FAILED
        self.failed = True
        self.outcome = error
        listener = self._listener
        if listener is not None:
            self._listener = None
            try:
                listener(self, self._argument)
            except Exception as problem:
                _listener_failed(problem)

    def cancel(self) -> None:
        """Give up the reply: the listener is not called."""
        if not self._state:
            self._state = _CANCELLED
            self._listener = None

    def result(self) -> T:
        """Return the result. Raises: the error; CancelledError; InvalidStateError if the reply is not done."""
        if self._state == _ANSWERED:
            value: T = self.outcome
            return value
        if self._state == _FAILED:
            raise self.outcome
        if self._state == _CANCELLED:
            raise asyncio.CancelledError
        raise asyncio.InvalidStateError("the reply is not there yet")

    def exception(self) -> BaseException | None:
        """The error, or None. Raises: CancelledError; InvalidStateError if the reply is not done."""
        if self._state == _FAILED:
            error: BaseException = self.outcome
            return error
        if self._state != _ANSWERED:
            self.result()
        return None

    def then(self, listener: Callable[[Reply[T], Any], None], argument: Any = None) -> None:
        """Call ``listener(self, argument)`` when the reply is done; at once if it already is."""
        assert self._listener is None, "a reply has one listener"
        if not self._state:
            self._listener = listener
            self._argument = argument
            return
        try:
            listener(self, argument)
        except Exception as error:
            _listener_failed(error)

    def __await__(self) -> Generator[Any, None, T]:
        if self._state == _PENDING:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.then(_wake, future)
            try:
                yield from future
            except asyncio.CancelledError:
                self.cancel()
                raise
        return self.result()


def failed_reply(error: BaseException) -> Reply[Any]:
    """Return a reply that has already failed."""
    reply: Reply[Any] = Reply()
    reply.set_exception(error)
    return reply


def _wake(reply: Reply[Any], waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)


def _listener_failed(error: Exception) -> None:
    asyncio.get_running_loop().call_exception_handler({"message": "the listener of a reply failed", "exception": error})


__all__ = ["Reply", "failed_reply"]
