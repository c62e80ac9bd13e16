"""Takes the snapshot of a state machine, whose ``snapshot`` returns either the chunks or an awaitable of them."""

from collections.abc import AsyncIterable, AsyncIterator, Awaitable
from contextlib import aclosing, asynccontextmanager
from typing import TypeGuard, cast

from raftkit_core.state_machine.interface import RaftStateMachine


def is_pending(taken: object) -> TypeGuard[Awaitable[AsyncIterator[bytes]]]:
    """Whether to await the result of ``snapshot``. What can be iterated too, like some cursors, is the chunks."""
    return isinstance(taken, Awaitable) and not isinstance(taken, AsyncIterable)


async def capture(machine: RaftStateMachine) -> AsyncIterator[bytes]:
    """Return the chunks of the machine's state. Nothing may be applied or restored until this has returned."""
    taken = machine.snapshot()
    return await taken if is_pending(taken) else cast("AsyncIterator[bytes]", taken)


@asynccontextmanager
async def captured(machine: RaftStateMachine) -> AsyncIterator[AsyncIterator[bytes]]:
    """As :func:`capture`, and release the snapshot at the end of the block."""
    async with aclosing(Chunks(await capture(machine))) as chunks:
        yield chunks


class Chunks(AsyncIterator[bytes]):
    """Gives any machine's chunks an ``aclose`` that may be called twice."""

    def __init__(self, chunks: AsyncIterator[bytes]) -> None:
        self._chunks = aiter(chunks) if hasattr(chunks, "__aiter__") else chunks
        self._close = getattr(chunks, "aclose", None)

    def __anext__(self) -> Awaitable[bytes]:
        return anext(self._chunks)

    async def aclose(self) -> None:
        close, self._close = self._close, None
        if close is not None:
            await close()
