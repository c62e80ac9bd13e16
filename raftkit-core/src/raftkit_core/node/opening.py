"""What ``open_raft`` returns: a node that is started with ``async with``, ``await`` or ``with``."""

import asyncio
import functools
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any
from weakref import WeakKeyDictionary

from raftkit_core.errors import ConfigError, Fatal
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.node import acts
from raftkit_core.node.blocking import SyncRaft
from raftkit_core.node.raft import Raft
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.node.sigterm import exit_if_last, handled_by
from raftkit_core.node.start_line import Prepare, StartLine
from raftkit_core.node.threads import GroupAddress, address_of
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.data_folder import RestartToRejoin
from raftkit_core.storage.interface import RaftLogStorage, RaftSnapshotStorage
from raftkit_core.util.cancel_scope import CancelScope
from raftkit_core.util.loop_thread import release_threads, running_loop
from raftkit_core.util.tasks import to_its_end

CANCEL_DELAY_SECONDS = 1.0
"""Seconds between the failure of a node and the cancellation of its ``async with`` block. In this time the code in the
block can handle the failure itself."""


_ADAPTERS = (RaftLogStorage, RaftSnapshotStorage, RaftStateMachine, RaftNetworkFactory)


class _Options(dict[str, Any]):
    """Keyword arguments that ``repr`` hides, because error trackers report local variables, and one is the secret."""

    def __repr__(self) -> str:
        return f"<{', '.join(self)}>"


def opening[**P](prepare: Callable[P, Coroutine[Any, Any, StartLine]]) -> Callable[P, OpeningRaft]:
    """Decorate an async function that reads a start line, so that it returns an :class:`OpeningRaft` instead of a
    coroutine."""

    @functools.wraps(prepare)
    def opened(*args: P.args, **kwargs: P.kwargs) -> OpeningRaft:
        has_objects = any(isinstance(each, _ADAPTERS) for each in kwargs.values())
        options = _Options(kwargs)
        return OpeningRaft(lambda: prepare(*args, **options), lambda: address_of(args, options), has_objects)

    opened.__annotations__ = prepare.__annotations__ | {"return": "OpeningRaft"}
    return opened


async def _start_or_rejoin(prepare: Prepare, has_objects: bool) -> Raft:
    """The arguments stay inside ``prepare``: error trackers collect local variables, and a URL has passwords."""
    try:
        return await (await prepare()).start()
    except RestartToRejoin:
        if has_objects:
            raise  # the program's own adapters are closed, and its machine may hold a part of the replay
    return await (await prepare()).start()


class OpeningRaft:
    """A node to start.

    - ``async with open_raft(…) as raft``: shut down at the end of the block. If the node fails, the block is cancelled
      one second later, and the error is raised.
    - ``raft = await open_raft(…)``: runs until ``await raft.shutdown()``, for notebooks.
    - ``with open_raft(…) as raft``: for programs without an event loop; see :class:`SyncRaft`. ``.result()`` does the
      same without a block; the node is shut down when the program ends.

    Each of them transfers leadership if the program gets SIGTERM, unless the program handles that itself.

    In place of a start, a stopped node with ``initial_cluster`` and ``autopilot`` can :meth:`restore`, :meth:`recover`
    or :meth:`rejoin`. These *acts* delete nothing. Each returns a sentence for the user, or raises a ``RaftError``
    whose ``hint`` says what to do. A program without an event loop passes them to ``asyncio.run``.

    Relative paths are resolved once, when the object is entered or awaited.

    If the block is cancelled, as by a timeout, an anyio scope or Ctrl-C, the node closes as at the end of the block,
    and only then is the cancellation raised. That usually takes under a second; a step that hangs is abandoned after 5
    to 15 seconds. At a second Ctrl-C under ``asyncio.run``, the node skips the leadership transfer and the last
    snapshot, and closes its files. A blocking program then leaves its block at once, while the node finishes closing in
    its thread.

    A group that is closed frees its memory, and the other groups at its address go on. At SIGTERM they all stop as soon
    as the first one's block ends, so do your last writes inside all blocks. If your program handles the signal, shut
    them down concurrently with ``asyncio.gather``, which is much faster than one after the other.
    """

    def __init__(self, prepare: Prepare, address: Callable[[], GroupAddress | None], has_objects: bool) -> None:
        self._prepare = prepare
        self._start = functools.partial(_start_or_rejoin, prepare, has_objects)
        self._address = address
        self._block: _Block | None = None
        self._sync: SyncRaft | None = None

    def __await__(self) -> Generator[Any, None, Raft]:
        return self._run_until_shutdown().__await__()

    async def _started(self) -> Raft:
        """Start the node in a task of its own. That is cancelled only once, so it can close what it has opened."""
        if running_loop() is None:
            raise ConfigError(
                "a node needs the event loop of asyncio, and none is running",
                hint="under trio, use a SyncRaft: with open_raft(…) as raft, and make its calls in a worker thread",
            )
        starting = asyncio.Task(self._start(), name="open_raft")
        try:
            return await to_its_end(starting, starting.cancel)
        except asyncio.CancelledError:
            if not starting.cancelled() and starting.exception() is None:
                await starting.result().shutdown()
            raise

    async def _run_until_shutdown(self) -> Raft:
        raft = await self._started()
        try:
            NodeAccess(raft).run_beside(_exit_at_sigterm(raft), f"sigterm-{raft.id}")
        except BaseException:
            await raft.shutdown()
            raise
        return raft

    async def __aenter__(self) -> Raft:
        raft = await self._started()
        self._block = _Block(raft)
        return raft

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._block is not None, "async with enters first"
        await self._block.leave(error)

    # --- in place of a start ------------------------------------------------------------------------------------------

    async def restore(self, file: Path | str) -> str:
        """Bootstrap a new cluster from a backup, on one machine, while none with data runs. The present data moves
        to ``replaced-N`` in the data folder. The node serves once all listed machines have joined it."""
        return await _acting(acts.restore(self._prepare, Path(file)))

    async def recover(self, *lost: str) -> str:
        """Bootstrap a new cluster from this machine's own data, after the majority has lost theirs. Every other machine
        must answer that it is empty, or be named as ``lost``. The node serves once all listed ones have joined it."""
        return await _acting(acts.recover(self._prepare, lost))

    async def rejoin(self) -> str:
        """Move this machine's data to ``replaced-N``, if a leader commits without it. Its next start gets the data from
        that leader."""
        return await _acting(acts.rejoin(self._prepare))

    # --- without an event loop --------------------------------------------------------------------------------------

    def result(self) -> SyncRaft:
        """Start the node in a thread, and wait until it runs."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            pass  # starting in here would put this error on top of the traceback of every refused start
        else:
            raise ConfigError("this program has an event loop", hint="async with open_raft(…) as raft: …")
        return SyncRaft(self._start, self._address())

    def __enter__(self) -> SyncRaft:
        self._sync = self.result()
        return self._sync.__enter__()

    def __exit__(self, *exc_info: object) -> None:
        assert self._sync is not None, "with enters first"
        self._sync.__exit__(*exc_info)


async def _acting(act: Awaitable[str]) -> str:
    try:
        return await act
    finally:
        release_threads()


_entered: WeakKeyDictionary[object, list[Raft]] = WeakKeyDictionary()
"""For each task, the nodes whose ``async with`` blocks it is in."""


class _Block:
    """Supervises the ``async with`` block around a node: cancels the block if the node fails or the program gets
    SIGTERM."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._nested = _entered.setdefault(asyncio.current_task(), [])
        self._nested.append(raft)
        self._cancel_scope = CancelScope()
        self._failure: Fatal | None = None
        self._is_terminated = False
        self._sigterm = ExitStack()
        loop = asyncio.get_running_loop()
        self._sigterm.enter_context(handled_by(lambda: loop.call_soon_threadsafe(self._terminate)))
        NodeAccess(raft).run_beside(self._watch(), f"block-{raft.id}")

    async def _watch(self) -> None:
        await self._raft.stopped()
        await asyncio.sleep(CANCEL_DELAY_SECONDS)
        if not self._raft.is_stopping:
            self._failure = self._raft._core.stop_error()
            self._cancel_scope.request()

    def _terminate(self) -> None:
        self._is_terminated = True
        self._cancel_scope.request()

    async def leave(self, error: BaseException | None) -> None:
        """Shut the node down. Raises: Fatal if the block was cancelled because the node failed; SystemExit if it was
        cancelled because of SIGTERM."""
        is_ours = self._cancel_scope.withdraw() and isinstance(error, asyncio.CancelledError)
        self._nested.remove(self._raft)
        if self._is_terminated:  # in turn, many groups would take longer than SIGTERM allows
            for raft in self._nested:
                if raft._adapters.network is self._raft._adapters.network:
                    raft._begin_shutdown()
        with self._sigterm:
            await self._raft.shutdown()
        if is_ours and self._is_terminated:
            exit_if_last()
        elif is_ours and self._failure is not None:
            raise self._failure


async def _exit_at_sigterm(raft: Raft) -> None:
    """Shut down at SIGTERM and end the program. For a node that was awaited, not entered with ``async with``."""
    loop = asyncio.get_running_loop()
    asked = asyncio.Event()
    with ExitStack() as sigterm:
        sigterm.enter_context(handled_by(lambda: loop.call_soon_threadsafe(asked.set)))
        await asked.wait()
        closing = sigterm.pop_all()

    def closed(_: asyncio.Task[None]) -> None:
        closing.close()
        exit_if_last()

    asyncio.Task(raft.shutdown()).add_done_callback(closed)
