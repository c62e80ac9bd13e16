"""Calls of replicated methods: objects that a caller awaits, or whose ``result()`` it waits for."""

from __future__ import annotations

import asyncio
import inspect
import warnings
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Generator, Iterator, Mapping, Sequence
from typing import Any, Generic, Protocol, TypeVar, cast

import msgspec

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import BadCommand, BadRequest, CommandRejected, ConfigError, RaftError
from raftkit_core.replicated.attributes import Unguarded
from raftkit_core.replicated.schema import Method, MethodCall, Schema
from raftkit_core.types.response import ClientWriteResponse

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Connection(Protocol):
    """The object through which a replicated object sends its calls: a node, a client, a client session, the term object
    that ``raft.leadership()`` yields, or a simulated cluster.

    To run queries, it also needs a ``read`` method, and to watch them a ``watch_query`` method. Each of these methods
    may be blocking or async.
    """

    @property
    def write(self) -> Callable[..., Any]: ...


class Reach(Unguarded):
    """Sends the calls of one replicated object over its connection, with its read consistency and timeout."""

    def __init__(self, schema: Schema, connection: Connection, policy: ReadPolicy, timeout: float | None) -> None:
        self._schema = schema
        self._connection = connection
        self._policy = policy
        self._more = {} if timeout is None else {"timeout": timeout}
        self.is_blocking = not inspect.iscoroutinefunction(connection.write)
        self.loop = asyncio._get_running_loop()
        """The event loop for an async connection; None if no loop was running when the replicated object was
        created."""

    @property
    def machine(self) -> Any:
        raise AttributeError("log_index, time_ms and cluster_level are known only in a method of the class")

    def get(self, name: str) -> Any:
        owner = self._schema.owner.__name__
        raise AttributeError(f"{owner}.{name} is state of the cluster: read it in a method marked @query")

    def set(self, name: str, value: Any) -> None:
        owner = self._schema.owner.__name__
        raise AttributeError(f"{owner}.{name} is state of the cluster: change it in a method marked @command")

    def call(self, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call[Any]:
        """Prepare a call. Raises: TypeError for wrong arguments."""
        method = self._schema.methods[function.__name__]
        kind = Query if method.name in self._schema.queries else Call
        return kind(self, method, method.call(args, kwargs))

    def write(self, call: MethodCall) -> Any:
        return self._connection.write(call, **self._more)

    def read(self, call: MethodCall) -> Any:
        return self._method("read")(call, self._policy, **self._more)

    def watch(self, call: MethodCall) -> Any:
        return self._method("watch_query")(call, self._policy)

    def _method(self, name: str) -> Callable[..., Any]:
        """Raises: ConfigError if the connection has no such method."""
        found: Callable[..., Any] | None = getattr(self._connection, name, None)
        if found is None:
            raise ConfigError(f"a {type(self._connection).__name__} has no {name}()", hint="use a node or a client")
        return found

    def result_of(self, method: Method, done: Any) -> Any:
        """Convert the result in ``done`` to the method's declared return type. Raises: RaftError if it does not fit."""
        data = done.data if isinstance(done, ClientWriteResponse) else done
        if type(data) in method.result_kinds:
            return data
        try:
            return msgspec.convert(data, method.result_type, str_keys=True)
        except msgspec.ValidationError as error:
            raise RaftError(
                f"{method.name}() took effect, but its result cannot be read: {error}",
                hint="return what the method declares, and run the same release of the class here and on the nodes",
                outcome="applied",
            ) from error

    def explained(self, error: RaftError) -> Exception:
        """Turn a ``CommandRejected`` back into the exception that the method raised; return other errors unchanged."""
        if isinstance(error, BadCommand | BadRequest):
            error.hint = f"an argument has another type, or the nodes run another class or release: {self._schema.name}"
        if not isinstance(error, CommandRejected):
            return error
        raised, origin = self._schema.exception(error), error.__context__
        if raised is None:
            return error
        raised.__cause__ = error
        # If the method ran in this process, keep the traceback of the original exception.
        return raised.with_traceback(origin.__traceback__) if type(origin) is type(raised) else raised


class Call(Coroutine[Any, Any, T_co]):
    """A pending call of a command. ``await`` it, or call :meth:`result` in code without an event loop."""

    def __init__(self, reach: Reach, method: Method, call: MethodCall) -> None:
        self._reach = reach
        self._method = method
        self._call = call
        self._running: Coroutine[Any, Any, T_co] | None = None
        self._is_begun = False

    def result(self, timeout: float | None = None) -> T_co:
        """Block until the result is available, and return it.

        With an async connection, call this from a thread other than the event loop's, and ``timeout`` (seconds) limits
        the wait. With a blocking connection, ``timeout`` is ignored.

        Raises: whatever the method raises; TimeoutError; ConfigError if called from the event loop's own thread.
        """
        self._is_begun = True
        loop = self._reach.loop
        if self._reach.is_blocking:
            try:
                self._run().send(None)
            except StopIteration as done:
                found: T_co = done.value
                return found
            raise AssertionError("a blocking connection gives its result at once")
        if loop is None or asyncio._get_running_loop() is loop:
            raise ConfigError(
                f"{self._method.name}() must be awaited here",
                hint="without an event loop use SyncClient, or with open_raft(…) as raft",
            )
        return asyncio.run_coroutine_threadsafe(self._run(), loop).result(timeout)

    async def _run(self) -> T_co:
        try:
            done = self._send()
            if hasattr(done, "__await__"):
                done = await done
        except RaftError as error:
            raise self._reach.explained(error)  # noqa: B904 - it has its own cause
        found: T_co = self._reach.result_of(self._method, done)
        return found

    def _send(self) -> Any:
        return self._reach.write(self._call)

    # --- as a coroutine, so that create_task() and TaskGroup take it ------------------------------------------------

    def _coroutine(self) -> Coroutine[Any, Any, T_co]:
        if self._running is None:
            self._is_begun = True
            self._running = self._run()
        return self._running

    def __await__(self) -> Generator[Any, Any, T_co]:
        return self._coroutine().__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine().send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine().throw(*error)

    def close(self) -> None:
        self._is_begun = True
        if self._running is not None:
            self._running.close()

    def __del__(self) -> None:
        if not self._is_begun:
            missing = "lacks .result()" if self._reach.is_blocking else "was never awaited"
            warnings.warn(f"{self._method.name}() {missing}, so nothing was sent", RuntimeWarning, stacklevel=2)


class Query(Call[T_co]):
    """A call of a query."""

    def _send(self) -> Any:
        return self._reach.read(self._call)

    def watch(self) -> Answers[T_co]:
        """Yield the query's current result, and then each changed result:
        ``async for count in inventory.count("bolt").watch()``. Intermediate results may be skipped, but an older result
        never follows a newer one."""
        self._is_begun = True
        return Answers(self._reach, self._method, self._reach.watch(self._call))


class Answers(Generic[T_co]):
    """Iterator over the results of a watched query. Use ``async for``, or plain ``for`` with a blocking connection.
    Unlike a generator, it can still be used after a wait for the next result was cancelled."""

    def __init__(self, reach: Reach, method: Method, found: Any) -> None:
        self._reach = reach
        self._method = method
        self._found: Any = aiter(found) if isinstance(found, AsyncIterable) else iter(found)

    def __aiter__(self) -> AsyncIterator[T_co]:
        return self

    async def __anext__(self) -> T_co:
        try:
            return cast(T_co, self._reach.result_of(self._method, await anext(self._found)))
        except RaftError as error:
            raise self._reach.explained(error)  # noqa: B904 - it has its own cause

    def __iter__(self) -> Iterator[T_co]:
        return self

    def __next__(self) -> T_co:
        try:
            return cast(T_co, self._reach.result_of(self._method, next(self._found)))
        except RaftError as error:
            raise self._reach.explained(error)  # noqa: B904 - it has its own cause

    async def aclose(self) -> None:
        """End the watch. The watch also ends when this object is garbage-collected."""
        if (close := getattr(self._found, "aclose", None)) is not None:
            await close()

    def close(self) -> None:
        """As :meth:`aclose`, for a blocking connection."""
        if (close := getattr(self._found, "close", None)) is not None:
            close()


class Done(Call[T]):
    """A finished call. A method gets it when it calls another command or query of its class, which runs at once."""

    def __init__(self, value: T) -> None:
        self._value = value
        self._is_begun = True

    def result(self, timeout: float | None = None) -> T:
        return self._value

    async def _run(self) -> T:
        return self._value


__all__ = ["Answers", "Call", "Query"]
