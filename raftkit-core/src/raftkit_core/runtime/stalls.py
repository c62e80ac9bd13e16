"""Reports plugin methods that block the event loop or do not finish.

Plugins run in the node's event loop, so one that blocks delays heartbeats and can cause an election; the report names
it. Timing never changes what a call returns or raises. Plugin code is timed per call, not per log entry. A coroutine is
timed in steps, each from one suspension to the next, because it blocks the event loop only while it runs.
"""

import asyncio
import inspect
import logging
import types
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Generator
from contextlib import aclosing, suppress
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from raftkit_core.clock import Clock, SystemClock
from raftkit_core.instrument import Instruments
from raftkit_core.network.reply import Reply
from raftkit_core.runtime.overload import LastDelay
from raftkit_core.runtime.plugin_errors import PluginErrors
from raftkit_core.runtime.stats import NodeStats
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.util.thread_future import ThreadFuture


class Busy:
    """A plugin call that is being awaited."""

    __slots__ = ("is_reported", "method", "plugin", "since")

    def __init__(self, plugin: object, method: str, since: float) -> None:
        self.plugin = plugin
        self.method = method
        self.since = since
        self.is_reported = False


class StepTimer(Protocol):
    """The part of :class:`StallDetector` that times the steps of an awaitable."""

    @property
    def now(self) -> Callable[[], float]: ...

    def ran(self, plugin: object, method: str, started: float) -> None: ...


def timed_steps(result: Any, stalls: StepTimer, plugin: object, method: str) -> Coroutine[Any, Any, Any]:
    """Wrap the awaitable ``result`` of ``plugin.method``, to measure how long it blocks the event loop between two
    suspensions."""
    watched: Any = _watch(result, stalls, plugin, method)
    watched.__qualname__ = getattr(result, "__qualname__", method)  # task lists show the plugin's name
    timed: Coroutine[Any, Any, Any] = watched
    return timed


async def timed_items[T](
    items: AsyncIterator[T], stalls: StallDetector, plugin: object, method: str
) -> AsyncIterator[T]:
    """Yield the items of a plugin's asynchronous iterator, and report if producing one blocks the event loop."""
    try:
        while True:
            try:
                item = await _watch(anext(items), stalls, plugin, method)
            except StopAsyncIteration:
                return
            yield item
    finally:
        close = getattr(items, "aclose", None)
        if close is not None:
            await close()


async def timed_chunks(
    chunks: AsyncIterator[bytes],
    stalls: StallDetector,
    machine: Any,
    waits_again: Callable[[], None],
    ended: Callable[[], None],
) -> AsyncGenerator[bytes]:
    """Yield the chunks of a state machine's snapshot, and report if producing one blocks the event loop."""
    async with aclosing(timed_items(chunks, stalls, machine, "snapshot")) as timed:  # type: ignore[type-var]
        async for chunk in timed:
            yield chunk
            waits_again()
    ended()  # the machine is done; any further time is spent in the storage


async def _watch[T](awaitable: Awaitable[T], stalls: StepTimer, plugin: object, method: str) -> T:
    found: T = await _timed(awaitable, stalls, plugin, method)
    return found


@types.coroutine
def _timed(awaitable: Awaitable[Any], stalls: StepTimer, plugin: object, method: str) -> Generator[Any, Any, Any]:
    """As ``await awaitable``, but time each stretch of its code between two suspensions."""
    steps: Any = awaitable.__await__()
    if not hasattr(steps, "send"):
        return (yield from steps)  # a plain iterator has no `send`, so it is not timed
    value: Any = None
    error: BaseException | None = None
    while True:
        started = stalls.now()
        try:
            waits_for = steps.send(value) if error is None else steps.throw(error)
        except StopIteration as end:
            return end.value
        finally:
            stalls.ran(plugin, method, started)
        value = error = None
        try:
            value = yield waits_for
        except GeneratorExit:
            steps.close()
            raise
        except BaseException as thrown:
            error = thrown


log = logging.getLogger("raftkit.runtime")

STALL_SECONDS = 0.25
"""Plugin code that runs longer than this without a break delays heartbeats and is reported."""
WARNING_INTERVAL_SECONDS = 10.0
"""Minimum interval between warnings about one plugin method. Each warning says how many were skipped since the last."""
_WORK_ON_A_CLASS = {
    "apply": "applying entries to",
    "digest": "hashing the state of",
    "query": "a query of",
    "restore_all": "loading the state of",
    "snapshot": "saving the state of",
}
"""The log's words for the methods of a replicated class's state machine, which the class itself does not have."""
_ADVICE = "it must not block"
_ADVICE_FOR_A_CLASS = "look for a very large list or record, a busy machine, or many records without freeze_gc"


_speakers = WeakKeyDictionary[asyncio.AbstractEventLoop, tuple[int, float]]()
"""For each event loop, the id of the detector that has last reported that it was blocked, and when."""


class StallDetector:
    """Times plugin calls, and reports slow ones in the Python log and to the instruments (monitoring plugins)."""

    def __init__(self, node_id: str = "", clock: Clock | None = None, instruments: Instruments | None = None) -> None:
        self._node_id = node_id
        self.now: Callable[[], float] = (SystemClock() if clock is None else clock).monotonic
        self._instruments = Instruments() if instruments is None else instruments
        self.figures = NodeStats()
        self.last_stall = LastDelay()
        self.last_stalled = ""
        """The plugin's method that has last held the node up."""
        self.last_stalled_type: type | None = None
        self.errors = PluginErrors(node_id, self.now)
        self._logged: dict[str, tuple[float, int]] = {}
        """Time of the last warning for each method, and the number skipped since."""
        self._has_reported = False
        """Whether a blocking plugin method was reported since the last late timer. If so, that method explains the next
        late timer, and :meth:`loop_was_late` does not warn a second time."""

    def call(self, plugin: object, method: str, *arguments: Any) -> Any:
        """Call ``plugin.method(*arguments)``; if it returns a coroutine, that is timed too."""
        return self.timed(plugin, method, getattr(plugin, method), *arguments)

    def timed(self, plugin: object, method: str, function: Callable[..., Any], *arguments: Any) -> Any:
        """As :meth:`call`, with ``function`` already looked up from ``plugin.method``."""
        now = self.now
        started = now()
        try:
            result = function(*arguments)
        except BaseException:
            self.ran(plugin, method, started)
            raise
        if now() - started > STALL_SECONDS:
            self.ran(plugin, method, started)
        return self.watched(result, plugin, method)

    def watched(self, result: Any, plugin: object, method: str) -> Any:
        """If awaiting ``result`` of ``plugin.method`` runs plugin code, wrap it so that this code is timed between
        suspensions. Otherwise return it unchanged. The caller must time the call that produced ``result``."""
        kind = type(result)
        if kind is not types.CoroutineType and (kind in _UNWRAPPED_TYPES or not _must_be_awaited(result)):
            return result
        return timed_steps(result, self, plugin, method)

    def run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call an application's ``function``, and report it if it blocks the event loop for too long."""
        started = self.now()
        try:
            return function(*arguments)
        finally:
            self.ran(function, "", started)

    def ran(self, plugin: object, method: str, started: float) -> None:
        """Report ``plugin.method`` if it has blocked the event loop for too long, from ``started`` until now."""
        seconds = self.now() - started
        if seconds > STALL_SECONDS:
            advice = _ADVICE_FOR_A_CLASS if _is_work_on_a_class(plugin, method) else _ADVICE
            self._blocked(plugin, method, _subject(plugin, method), seconds, advice)

    def blocking_query(self, machine: object, query: str, seconds: float) -> None:
        """Report that the method ``query`` of a replicated class has blocked the event loop for ``seconds``."""
        self._blocked(machine, query, _name(machine, query), seconds, _ADVICE)

    def _blocked(self, plugin: object, method: str, subject: str, seconds: float, advice: str) -> None:
        self._explain()
        self._report(plugin, method, seconds, f"{subject} blocked the event loop for {seconds * 1000:.0f} ms: {advice}")

    def slow_command(self, machine: object, command: str, index: int, seconds: float) -> None:
        """Report that the command of the entry ``index`` alone has blocked the event loop for ``seconds``."""
        name = _name(machine, "apply")
        self._explain()
        self.figures.slow_commands[command] += 1
        text = f"{_subject(machine, 'apply')} blocked the event loop for {seconds * 1000:.0f} ms"
        self._log(
            f"{name} {command}", f"{text} with the command {command} of entry {index}: split it into smaller commands"
        )
        self._instruments.on_plugin_stall(name, seconds)

    def slow_run(self, command: str, fault: str) -> None:
        """Report a slow command that only the leader has run. It delays other commands even if it has a thread."""
        self.figures.slow_commands[command] += 1
        self._log(f"command {command}", f"the command {command} {fault}: split it into smaller commands")

    def slow_query(self, query: str, seconds: float) -> None:
        self._log(f"query {query}", f"the query {query} took {seconds * 1000:.0f} ms in a thread, which slows writes")

    def unfinished(self, plugin: object, method: str, seconds: float) -> None:
        """Report that ``plugin.method`` has not finished after ``seconds``. The caller must report each call only
        once."""
        self._report(plugin, method, seconds, f"{_subject(plugin, method)} has not finished for {seconds:.1f} s")

    def loop_was_late(self, seconds: float) -> None:
        """A timer fired ``seconds`` late; warn unless the method that blocked the loop was reported already."""
        if seconds <= STALL_SECONDS:
            return
        if self._has_reported:
            self._has_reported = False
            return
        loop = asyncio.get_running_loop()
        speaker, spoke_at = _speakers.get(loop, (id(self), 0.0))
        if speaker != id(self) and loop.time() - seconds - spoke_at < WARNING_INTERVAL_SECONDS:
            return  # all groups on a loop notice the same
        _speakers[loop] = id(self), loop.time()
        milliseconds = seconds * 1000
        advice = "look for blocking code in this process, or for a pause of the process or its machine"
        self._log("", f"the event loop was blocked for {milliseconds:.0f} ms: {advice}")

    def _explain(self) -> None:
        self._has_reported = True
        with suppress(RuntimeError):  # no loop runs in this thread
            loop = asyncio.get_running_loop()
            _speakers[loop] = id(self), loop.time()

    def _report(self, plugin: object, method: str, seconds: float, text: str) -> None:
        self.last_stall.note(seconds, self.now())
        self.last_stalled = name = _name(plugin, method)
        self.last_stalled_type = type(plugin)
        self._log(name, text)
        self._instruments.on_plugin_stall(name, seconds)

    def _log(self, name: str, text: str) -> None:
        now = self.now()
        logged_at, more = self._logged.get(name, (float("-inf"), 0))
        if now - logged_at < WARNING_INTERVAL_SECONDS:
            self._logged[name] = (logged_at, more + 1)
            return
        self._logged[name] = (now, 0)
        log.warning("node %s: %s%s", self._node_id, text, f" ({more} more since the last warning)" if more else "")


_UNWRAPPED_TYPES = frozenset((type(None), list, tuple, asyncio.Future, ThreadFuture, Reply))
"""Common result types that need no wrapping."""


def _must_be_awaited(result: object) -> bool:
    """Whether awaiting ``result`` runs plugin code; a future runs none."""
    return inspect.isawaitable(result) and not asyncio.isfuture(result) and not isinstance(result, Reply)


def _is_work_on_a_class(plugin: object, method: str) -> bool:
    return isinstance(plugin, ClassMachine) and method in _WORK_ON_A_CLASS


def _subject(plugin: object, method: str) -> str:
    """Return how the log names ``plugin.method``. Metrics and instruments use :func:`_name`."""
    if _is_work_on_a_class(plugin, method):
        return f"{_WORK_ON_A_CLASS[method]} {type(plugin).__name__}"
    return _name(plugin, method)


def _name(plugin: object, method: str) -> str:
    if method:
        name = f"{type(plugin).__qualname__}.{method}"
    else:
        name = str(getattr(plugin, "__qualname__", type(plugin).__qualname__))
    return name.rpartition("<locals>.")[2]
