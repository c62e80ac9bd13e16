"""A workload of concurrent clients that read, write, compare-and-set and delete, and record every operation.

The history is easy to check: values are unique, few clients use a key at a time, and a key is replaced by a fresh one
before its history gets too long to search.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from random import Random
from types import TracebackType
from typing import Any, Protocol

import msgspec

from raftkit_core.admin.client import Consistency
from raftkit_core.errors import AccessDenied, BadCommand, ConfigError, PluginError, RaftError
from raftkit_core.testing.linearizability.history import Call, Header, History, Kind
from raftkit_core.types.kv import KeyValue, WriteResult

HOPELESS = (AccessDenied, BadCommand, ConfigError, PluginError)
"""Errors that mean the request itself is wrong, so that a retry cannot help."""


class KvClient(Protocol):
    """The part of a ``ClusterClient`` that is used here."""

    async def __aenter__(self) -> Any: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, /
    ) -> None: ...

    async def kv_get(self, key: str, *, consistency: Consistency = "linearizable") -> KeyValue | None: ...

    async def kv_put(self, key: str, value: bytes, *, if_revision: int | None = None) -> WriteResult: ...

    async def kv_delete(self, key: str, *, if_revision: int | None = None) -> WriteResult: ...

    async def kv_cas(self, key: str, expected: bytes | None, value: bytes) -> WriteResult: ...


MIX: dict[Kind, int] = {"put": 4, "get": 5, "cas": 3, "delete": 1}
"""Relative weights of the kinds of operations."""

OpenClient = Callable[[str], KvClient]
"""Creates a client for the given client name. The workload enters its ``async with`` block."""


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """Parameters of a workload. It ends after ``seconds`` or ``operations``, whichever comes first (None: no limit)."""

    prefix: str
    """Prefix of all keys. No key may exist under it yet, and no other client may write there."""
    seed: int = 0
    clients: int = 6
    keys: int = 4
    """How many keys are in use at a time. Fewer keys mean more contention."""
    seconds: float | None = 10.0
    operations: int | None = None
    mix: dict[Kind, int] = msgspec.field(default_factory=lambda: dict(MIX))
    consistency: Consistency = "linearizable"
    key_operations_max: int = 240
    think_s_max: float = 0.01
    """Longest pause between two operations of a client, in seconds."""
    pause_s: float = 0.05
    """Pause after an error, in seconds."""
    final_s: float = 30.0
    """Seconds that the final reads may take while the cluster recovers."""


async def record(
    workload: Workload,
    open_client: OpenClient,
    *,
    history: History | None = None,
    clock: Callable[[], float] = time.monotonic,
    stop: asyncio.Event | None = None,
) -> History:
    """Run the workload, then read every key once more. ``stop`` ends it early; ``history`` can be watched meanwhile.

    Raises: one of :data:`HOPELESS`; ``history`` keeps what was recorded so far. An unavailable cluster raises nothing:
    its errors are recorded in the history.
    """
    history = History(header=header_of(workload)) if history is None else history
    run = _Run(workload, history, clock, asyncio.Event() if stop is None else stop)
    async with AsyncExitStack() as stack:
        clients = [
            (name, await stack.enter_async_context(open_client(name)))
            for name in (f"c{number}" for number in range(workload.clients))
        ]
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(run.stop_in_time())
                for name, client in clients:
                    group.create_task(run.run_client(name, client))
        except ExceptionGroup as errors:
            if all(isinstance(error, HOPELESS) for error in errors.exceptions):
                raise errors.exceptions[0] from None
            raise
        await run.read_everything(clients)
    return history


def header_of(workload: Workload) -> Header:
    return Header(seed=workload.seed, config={"workload": msgspec.to_builtins(workload)})


class _Slot:
    """Supplies one key at a time, and moves to a fresh key after ``limit`` operations."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._generation = 0
        self._count = 0

    def key(self, limit: int) -> str:
        self._count += 1
        if self._count > limit:
            self._generation = self._generation + 1
            self._count = 1
        return f"{self._name}.{self._generation}"


class _Run:
    def __init__(self, workload: Workload, history: History, clock: Callable[[], float], stop: asyncio.Event) -> None:
        self._workload = workload
        self._history = history
        self._clock = clock
        self._stop = stop
        self._slots = [_Slot(f"{workload.prefix}k{number}") for number in range(workload.keys)]
        self._keys: dict[str, None] = {}
        self._started = 0

    async def stop_in_time(self) -> None:
        """Signal the clients to stop after the workload's time. Operations in progress are not cancelled."""
        try:
            async with asyncio.timeout(self._workload.seconds):
                await self._stop.wait()
        except TimeoutError:
            self._stop.set()

    async def run_client(self, name: str, client: KvClient) -> None:
        workload = self._workload
        chance = Random(f"{workload.seed}/{name}")
        kinds, weights = list(workload.mix), list(workload.mix.values())
        seen: dict[str, KeyValue | None] = {}
        count = 0
        while not self._stop.is_set():
            if workload.operations is not None and self._started >= workload.operations:
                self._stop.set()
                return
            self._started += 1
            count += 1
            key = chance.choice(self._slots).key(workload.key_operations_max)
            self._keys[key] = None
            kind = chance.choices(kinds, weights)[0]
            value = f"{name}.{count}".encode()
            is_answered = await self._operate(name, client, kind, key, value, seen, chance)
            await asyncio.sleep(chance.random() * workload.think_s_max if is_answered else workload.pause_s)

    async def _operate(
        self,
        name: str,
        client: KvClient,
        kind: Kind,
        key: str,
        value: bytes,
        seen: dict[str, KeyValue | None],
        chance: Random,
    ) -> bool:
        """Run and record one operation. Returns whether the cluster responded."""
        before = seen.get(key)
        begin = self._history.call
        now = self._clock
        sent: Awaitable[Any]
        if kind == "get":
            consistency = self._workload.consistency
            call = begin(name, kind, key, now=now(), consistency=consistency)
            sent = client.kv_get(key, consistency=consistency)
        elif kind == "cas":
            expected = None if before is None else before.value
            call = begin(name, kind, key, now=now(), expected=expected, value=value)
            sent = client.kv_cas(key, expected, value)
        else:
            condition = before.revision if before is not None and chance.random() < 0.3 else None
            if kind == "put":
                call = begin(name, kind, key, now=now(), value=value, if_revision=condition)
                sent = client.kv_put(key, value, if_revision=condition)
            else:
                call = begin(name, kind, key, now=now(), if_revision=condition)
                sent = client.kv_delete(key, if_revision=condition)
        result = await self._record_result(call, sent)
        if isinstance(result, RaftError):
            return call_was_answered(result)
        if kind == "get":
            seen[key] = result
        else:
            assert isinstance(result, WriteResult)
            seen[key] = None if kind == "delete" else KeyValue(key=key, value=value, revision=result.revision)
        return True

    async def _record_result(self, call: Call, sent: Awaitable[Any]) -> Any:
        try:
            result = await sent
        except RaftError as error:
            call.raised(self._clock(), error)
            if isinstance(error, HOPELESS):
                raise
            return error
        call.ok(self._clock(), result)
        return result

    async def read_everything(self, clients: list[tuple[str, KvClient]]) -> None:
        """Read every key once more, retrying for up to ``final_s``, so that a lost write shows in the history."""
        deadline = self._clock() + self._workload.final_s
        keys = list(self._keys)

        async def read(client: KvClient, share: list[str]) -> None:
            for key in share:
                while self._clock() < deadline:
                    call = self._history.call("final", "get", key, now=self._clock())
                    if not isinstance(await self._record_result(call, client.kv_get(key)), RaftError):
                        break
                    await asyncio.sleep(self._workload.pause_s)

        await asyncio.gather(*(read(client, keys[n :: len(clients)]) for n, (_, client) in enumerate(clients)))


def call_was_answered(error: RaftError) -> bool:
    """Whether ``error`` is a normal response (a failed precondition) rather than a fault."""
    return error.code == "PRECONDITION_FAILED"


__all__ = ["Workload", "record"]
