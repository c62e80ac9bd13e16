"""An event loop whose time jumps: when every task waits, the clock moves to the next timer at once.

No real time is waited for, so hours of timeouts run in milliseconds and runs are deterministic. Sockets, pipes and
subprocesses are refused, and threads do not exist: ``run_in_executor`` runs the function in the event loop's next
iteration, so that the caller continues first, as with a thread.
"""

import asyncio
import heapq
import selectors
from collections.abc import Callable, Coroutine, Mapping
from contextvars import Context, ContextVar
from typing import Any, NoReturn

WALL_START = 1_700_000_000.0
"""Wall time, in seconds since the epoch, at virtual time 0."""

OWNER: ContextVar[str | None] = ContextVar("raftkit_owner", default=None)
"""The simulated process that owns a callback or timer. :meth:`VirtualTimeLoop.freeze` pauses one owner."""


ITERATIONS_AT_ONCE_MAX = 200_000
"""Limit of event loop iterations without the virtual clock advancing. More iterations indicate a busy wait, which would
never end, because the clock advances only when all tasks wait."""


class VirtualDeadlock(RuntimeError):
    """A program in virtual time cannot finish: all tasks wait and no timer is left, tasks stay busy so that time stands
    still, or the loop's ``ends_at`` has passed. The message names each task and the line where it waits."""


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """``time()`` starts at ``start`` (seconds) and moves only when nothing else can run."""

    def __init__(self, start: float = 0.0) -> None:
        self._virtual_now = start
        self._iterations_at_once = 0
        self.ends_at: float | None = None
        """Virtual time by which the program must end. After it, :class:`VirtualDeadlock` lists the waiting tasks."""
        self._frozen: dict[str, list[asyncio.Handle]] = {}
        self._virtual_selector = _TimeSelector(self)
        super().__init__(self._virtual_selector)
        self._clock_resolution = 1e-9  # asyncio would run timers early by that of the real clock: 16 ms on Windows
        self._virtual_selector.is_closed_to_files = True  # the loop has registered its own wake-up pipe by now

    def time(self) -> float:
        return self._virtual_now

    # --- pausing one simulated process -------------------------------------------------------------------------------

    def freeze(self, owner: str) -> None:
        """Pause the simulated process ``owner``, as SIGSTOP would. Callbacks and timers whose :data:`OWNER` is
        ``owner`` do not run until :meth:`thaw`. A callback that is already running finishes first."""
        if owner in self._frozen:
            return
        kept = self._frozen[owner] = []
        ready = self._ready  # type: ignore[attr-defined]
        for position, handle in enumerate(ready):
            if _context_of(handle).get(OWNER) == owner:
                kept.append(handle)
                # Replace the callback instead of removing it: asyncio has already counted the ready callbacks and will
                # pop that many.
                ready[position] = asyncio.Handle(_nothing, (), self)
        timers = self._scheduled  # type: ignore[attr-defined]
        mine = [timer for timer in timers if _context_of(timer).get(OWNER) == owner]
        if mine:
            timers[:] = [timer for timer in timers if _context_of(timer).get(OWNER) != owner]
            heapq.heapify(timers)
            for timer in sorted(mine):
                timer._scheduled = False
                kept.append(timer)

    def thaw(self, owner: str) -> None:
        """Resume ``owner`` after :meth:`freeze`. Its overdue timers fire at once."""
        for handle in self._frozen.pop(owner, ()):
            if handle.cancelled():
                continue
            if isinstance(handle, asyncio.TimerHandle):
                heapq.heappush(self._scheduled, handle)  # type: ignore[attr-defined]
                handle._scheduled = True  # type: ignore[attr-defined]
            else:
                self._ready.append(handle)  # type: ignore[attr-defined]

    def is_frozen(self, owner: str) -> bool:
        return owner in self._frozen

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        self._check_closed()  # type: ignore[attr-defined]
        handle = asyncio.Handle(callback, args, self, context)
        if self._frozen and (kept := self._frozen.get(_context_of(handle).get(OWNER))) is not None:  # type: ignore[arg-type]
            kept.append(handle)
        else:
            self._ready.append(handle)  # type: ignore[attr-defined]
        return handle

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        self._check_closed()  # type: ignore[attr-defined]
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        if self._frozen and (kept := self._frozen.get(_context_of(timer).get(OWNER))) is not None:  # type: ignore[arg-type]
            kept.append(timer)
            return timer
        heapq.heappush(self._scheduled, timer)  # type: ignore[attr-defined]
        timer._scheduled = True  # type: ignore[attr-defined]
        return timer

    def jump(self, timeout: float | None) -> None:
        """Advance the time by ``timeout`` seconds (None: no timer is set). The selector calls it when nothing is ready.

        Raises: VirtualDeadlock.
        """
        if timeout is None:
            raise VirtualDeadlock(f"every task waits and no timer is set at {self.time():.6f} s:\n{self._describe()}")
        if timeout > 0:
            self._virtual_now += timeout
            self._iterations_at_once = 0
            if self.ends_at is not None and self._virtual_now > self.ends_at:
                ends_at, self.ends_at = self.ends_at, None  # clear the limit, so that cleanup code can still run
                raise VirtualDeadlock(f"the program is not over after {ends_at:g} s:\n{self._describe()}")
        else:
            self._iterations_at_once += 1
            if self._iterations_at_once > ITERATIONS_AT_ONCE_MAX:
                raise VirtualDeadlock(
                    f"the program is busy for ever, time does not move on from {self.time():.6f} s:\n{self._describe()}"
                )

    def _describe(self) -> str:
        tasks = sorted(asyncio.all_tasks(self), key=lambda task: task.get_name())
        return "\n".join(f"  {task.get_name()}: {_where(task)}" for task in tasks)

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        future: asyncio.Future[T] = self.create_future()
        self.call_soon(_run_into, future, func, args)
        return future

    async def create_connection(self, *args: Any, **kwargs: Any) -> NoReturn:
        _refuse_files()

    async def create_server(self, *args: Any, **kwargs: Any) -> NoReturn:
        _refuse_files()

    async def getaddrinfo(self, *args: Any, **kwargs: Any) -> NoReturn:
        _refuse_files()


class VirtualClock:
    """A node's clock on a :class:`VirtualTimeLoop`. Without ``loop``, it reads the loop that is running."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None, *, wall_start: float = WALL_START) -> None:
        self._loop = loop
        self._wall_start = wall_start

    def monotonic(self) -> float:
        loop = asyncio.get_running_loop() if self._loop is None else self._loop
        return loop.time()

    def wall(self) -> float:
        return self._wall_start + self.monotonic()


def run_virtual[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run ``coroutine`` to its end in virtual time, like ``asyncio.run``.

    Raises: VirtualDeadlock, and whatever ``coroutine`` raises.
    """
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(coroutine)


class _TimeSelector(selectors.BaseSelector):
    """A selector that never reports an event, and advances the loop's time instead of waiting."""

    def __init__(self, loop: VirtualTimeLoop) -> None:
        self._loop = loop
        self._keys: dict[Any, selectors.SelectorKey] = {}
        self.is_closed_to_files = False

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        if self.is_closed_to_files:
            _refuse_files()
        key = selectors.SelectorKey(fileobj, fileobj if isinstance(fileobj, int) else fileobj.fileno(), events, data)
        self._keys[fileobj] = key
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._keys.pop(fileobj)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._loop.jump(timeout)
        return []

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._keys


def _context_of(handle: asyncio.Handle) -> Context:
    return handle._context  # type: ignore[attr-defined,no-any-return]


def _nothing() -> None:
    pass


def _refuse_files() -> NoReturn:
    raise RuntimeError("sockets, pipes and subprocesses do not exist in virtual time: use the memory network")


def _run_into[T](future: asyncio.Future[T], func: Callable[..., T], args: tuple[Any, ...]) -> None:
    """Call ``func`` and set ``future``. Like a thread, it runs even if the caller was cancelled."""
    try:
        result = func(*args)
    except Exception as error:
        if not future.cancelled():
            future.set_exception(error)
    else:
        if not future.cancelled():
            future.set_result(result)


def _where(task: asyncio.Task[Any]) -> str:
    """File, line and function of the innermost coroutine ``task`` waits in."""
    awaitable: Any = task.get_coro()
    frame = None
    while awaitable is not None:
        found = getattr(awaitable, "cr_frame", None) or getattr(awaitable, "gi_frame", None)
        frame = found or getattr(awaitable, "ag_frame", None) or frame
        awaitable = (
            getattr(awaitable, "cr_await", None)
            or getattr(awaitable, "gi_yieldfrom", None)
            or getattr(awaitable, "ag_await", None)
        )
    if frame is None:
        return "not started"
    return f"{frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
