"""Clients of a simulated cluster and their sessions. All requests and responses are recorded in a history."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import Any

from raftkit_core.clock import Clock
from raftkit_core.config import ReadPolicy
from raftkit_core.errors import (
    BadCommand,
    CommandRejected,
    Fatal,
    RaftError,
    ResultForgotten,
    SerialReused,
    Stopped,
    Unreachable,
)
from raftkit_core.node.raft import Raft
from raftkit_core.sessions.client import ClientSession
from raftkit_core.sessions.retry import Attempts
from raftkit_core.testing.inside import Inside
from raftkit_core.testing.linearizability import History, Kind
from raftkit_core.testing.linearizability.history import Header, text_of
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.testing.simulation.sim_locks import SimLocks
from raftkit_core.testing.simulation.sim_machine import NEWEST, Count, CountedPut
from raftkit_core.types.ids import NodeId
from raftkit_core.types.keys import Increment
from raftkit_core.types.kv import CompareAndSet, Delete, Get, KeyValue, Put
from raftkit_core.types.locks import Enter
from raftkit_core.types.operations import AcquireLock, CloseSession, KeepSession, OpenSession, SessionOpened, Write
from raftkit_core.types.session import SessionSerial

SIM_RETRY_SECONDS = 0.05
CLOSE_SECONDS = 2.0
DUPLICATE_DELAY_SECONDS = 4.0
"""The longest delay of a duplicate request after the response to the original."""


class SimSession(ClientSession):
    """The session of a simulated client.

    ``choose`` returns the node for each attempt, or None if all nodes are down. Requests are never lost. But while the
    network has faults, some are delivered again seconds later, and some responses to keep-alives are late.
    """

    def __init__(
        self,
        clients: SimClients,
        opened: SessionOpened,
        *,
        sent_at: float,
        clock: Clock,
        choose: Callable[[], NodeId | None],
    ) -> None:
        super().__init__(
            opened.session,
            opened.ttl_ms,
            sent_at=sent_at,
            max_clock_drift=clients.sim.config.max_clock_drift,
            clock=clock,
        )
        self._clients = clients
        self._sim = sim = clients.sim
        self._choose = choose
        self.attempt_timeout_s = 1.5
        """Per-attempt timeout in seconds: how long to wait for one node before asking another."""
        self.on_late_response: Callable[[], None] | None = None
        """If set, the response to the next keep-alive is delayed, and this function is called when it arrives."""
        self._is_given_back = False
        self._chance = sim.stream(f"late/{self.id}")
        sim.oracle.sessions.promised(self.id, lambda: self.is_counted_on)

    @property
    def is_counted_on(self) -> bool:
        """Whether the client may still rely on the session, even if it sends nothing more."""
        is_open = self._ended is None or self.is_evicted  # an evicted client may use the rest of its lease
        return not self._is_given_back and is_open and self._clock.monotonic() < self._valid_until

    @property
    def next_serial(self) -> int:
        """The sequence number that the session gives its next write. The cluster detects duplicates by this number."""
        return self._serials._last + 1

    async def close(self, *, timeout: float | None = CLOSE_SECONDS) -> None:
        self._is_given_back = not self.is_evicted
        await super().close(timeout=timeout)

    def _node(self) -> Raft:
        node = self._choose()
        if node is None:
            raise Unreachable("every node is down", outcome="not_applied")
        return self._sim.raft(node)

    async def _send_keep_alive(self, timeout: float) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        was_evicted = self.id in self._sim.oracle.sessions.evicted
        raft = self._node()
        # A copy of the leader has its id too, but passes nothing on.
        if self.is_counted_on and raft.id == self._sim.leader_now() and raft is self._sim.raft(raft.id):
            lasts = self.ttl * (1 - self._sim.config.max_clock_drift)
            self._sim.oracle.sessions.heard(self.id, Inside(raft).engine.vote.leader_id, loop.time() + lasts)
        await raft.call(KeepSession(self.ref), timeout=timeout)
        if was_evicted:
            self._sim.oracle.breach("S36", "", f"session {self.id} is renewed after its eviction")
        if self._is_bad_weather() or self.on_late_response is not None:
            self._sim.trace.seen("session.kept_late")
            await asyncio.sleep(self._chance.uniform(0.0, max(0.0, deadline - loop.time())))
            if self.on_late_response is not None:
                loop.call_soon(self.on_late_response)
        self._sim.trace.seen("session.kept")

    async def _send_write(self, command: Any, once: Callable[[], SessionSerial], timeout: float) -> Any:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        attempts = Attempts(f"a write of the session {self.id}")
        while True:
            serial = once()
            try:
                left = max(deadline - loop.time(), 0.001)
                done = await self._send(command, serial, min(left, self.attempt_timeout_s))
                self._duplicate_later(command, serial)
                self._forge_later(command, serial)
                return done
            except RaftError as error:
                if error.outcome == "unknown":
                    self._duplicate_later(command, serial)
                # A stopped node that did not apply the write is no reason to give up: another node may be up.
                is_gone = isinstance(error, Fatal) and error.outcome == "not_applied"
                told = None if is_gone else attempts.failed(error)
                if told is error:
                    raise
                if told is not None:
                    raise told from error
                if loop.time() + SIM_RETRY_SECONDS >= deadline:
                    raise attempts.given_up(error)  # noqa: B904 - it has its own cause
                self._sim.trace.seen("session.retried" if attempts.is_uncertain else "session.asked_again")
            await asyncio.sleep(SIM_RETRY_SECONDS)

    async def _send(self, command: Any, serial: SessionSerial, timeout: float) -> Any:
        if isinstance(command, Enter):
            try:
                return await self._node().call(AcquireLock(command, serial), timeout=timeout)
            except asyncio.CancelledError:
                self._duplicate_later(command, serial)  # the original request may still be in transit
                raise
        return await self._node().write(command, session=serial, timeout=timeout)

    def _is_bad_weather(self) -> bool:
        """Decide at random whether to delay or duplicate a message now. The worse the network, the likelier this is."""
        weather = self._sim.hub.weather
        return self._chance.random() < max(weather.duplicate, weather.answer_loss, 10 * weather.tail)

    def _duplicate_later(self, command: Any, serial: SessionSerial) -> None:
        if not self._is_bad_weather():
            return

        async def copy(delay: float) -> None:
            await asyncio.sleep(delay)
            self._sim.trace.event("late", "", (self.id, serial.serial))
            with suppress(RaftError):
                await self._send(command, serial, self.attempt_timeout_s)

        self._clients.late_requests.append(
            asyncio.get_running_loop().create_task(
                copy(self._chance.uniform(0.05, DUPLICATE_DELAY_SECONDS)), name="late copy"
            )
        )

    def _forge_later(self, command: Any, serial: SessionSerial) -> None:
        """Sometimes send a different command with the sequence number of an answered write.

        The cluster must refuse it (S23: a write takes effect only once).
        """
        if not isinstance(command, Put) or not self._is_bad_weather():
            return
        forged = Put(command.key, bytes(command.value) + b"!")

        async def ask(delay: float) -> None:
            await asyncio.sleep(delay)
            with suppress(RaftError):
                done = await self._node().write(forged, session=serial, timeout=self.attempt_timeout_s)
                detail = f"two commands under serial {serial.serial} of session {self.id} are answered by {done.data}"
                self._sim.oracle.breach("S23", "", detail)
            self._sim.trace.seen("session.forged")

        self._clients.late_requests.append(
            asyncio.get_running_loop().create_task(ask(self._chance.uniform(0.0, 0.5)), name="forged write")
        )

    async def _send_close(self, timeout: float) -> None:
        await self._node().call(CloseSession(self.ref), timeout=timeout)


TIMEOUT = 2.0
NEVER_TOLD = (ResultForgotten, SerialReused, BadCommand)
"""Errors that a client which follows the session protocol must never get."""


class SimClient:
    """A simulated client that sends each request to ``node`` or to a random node.

    Only :meth:`put_once` retries. If a response is lost, the client cannot tell whether its write took effect.
    """

    def __init__(self, clients: SimClients, name: str, random: Random) -> None:
        self._clients = clients
        self._sim = clients.sim
        self.name = name
        self._random = random
        self.session_name = name
        """Clients with the same ``session_name`` share a session."""

    async def put(self, key: str, value: bytes | str, *, node: NodeId | None = None, timeout: float = TIMEOUT) -> Any:
        """Set ``key`` to ``value``. Raises: RaftError."""
        return await self._call("put", key, Put(key, _bytes(value)), node, timeout, value=_bytes(value))

    async def put_once(self, key: str, value: bytes | str, *, timeout: float = TIMEOUT, attempts: int = 4) -> Any:
        """Set ``key`` to ``value`` in a client session, so that a retry cannot apply the write twice.

        The write is retried while it is unknown whether it took effect, for up to ``attempts * timeout`` seconds.

        Raises: RaftError.
        """
        sim = self._sim
        await sim.start()
        session = await self._open_session(timeout)
        call = self._clients.history.call(
            self.name, "put", key, now=sim.now, value=_bytes(value), session=session.id, serial=session.next_serial
        )
        session.attempt_timeout_s = timeout
        try:
            done = await session.write(Put(key, _bytes(value)), timeout=timeout * attempts)
        except RaftError as error:
            call.raised(sim.now, error)
            sim.trace.event("told", self.name, f"put_once {key} {type(error).__name__}")
            sim.trace.seen(f"session.{error.outcome}")
            if isinstance(error, NEVER_TOLD) or isinstance(error.__cause__, NEVER_TOLD):
                told = (
                    f"its client, which follows the rules and waits for {key}={text_of(_bytes(value))}, is told {error}"
                )
                sim.oracle.breach("S23", session.ref.token, told)
            raise
        call.ok(sim.now, done.data)
        sim.trace.event("told", self.name, f"put_once {key} {done.data}")
        sim.trace.seen("session.ok")
        return done.data

    async def put_counted(self, key: str, value: str, *, node: NodeId | None = None, timeout: float = TIMEOUT) -> Any:
        """Send a put with a ``count`` field, which the first release of the simulated state machine lacks.

        Raises: LevelTooLow, RaftError.
        """
        write = _write_of(CountedPut(key, _bytes(value), count=1))
        return await self._call("put", key, write, node, timeout, value=_bytes(value))

    async def count(self, *, node: NodeId, timeout: float = TIMEOUT) -> None:
        """Send a ``Count`` command, which the first release of the simulated state machine lacks.

        Raises: BadCommand, LevelTooLow, RaftError.
        """
        if self._sim.is_up(node):
            await self._sim.raft(node).call(_write_of(Count()), timeout=timeout)

    async def _open_session(self, timeout: float) -> SimSession:
        """The session named :attr:`session_name`. A new one is opened if it has ended."""
        held = self._clients.sessions.get(self.session_name)
        if held is not None and not (held.is_closed or held.is_expired):
            return held
        found = await self.new_session(self.session_name, timeout)
        if self._clients.sessions.get(self.session_name) is held:
            self._clients.sessions[self.session_name] = found
        else:
            await found.abandon()  # another client with this session name opened one first
        return await self._open_session(timeout)

    async def new_session(self, name: str, timeout: float) -> SimSession:
        """Open a session that measures its lease on the simulated clock for ``name``. Raises: RaftError."""
        sim = self._sim
        clock = sim.clock_of(f"session/{name}")
        sent_at = clock.monotonic()
        opened: SessionOpened = await self.at_a_node(
            lambda raft: raft.call(OpenSession(sim.session_ttl_ms), timeout=timeout)
        )
        sim.trace.seen("session.opened")
        found = SimSession(self._clients, opened, sent_at=sent_at, clock=clock, choose=self._choose)
        self._clients.opened.append(found)
        return found

    async def leave_session(self, *, close: bool, when_late: bool = False) -> None:
        """Stop using the current session, so that the client opens a new one when it needs one.

        The old session is closed if ``close`` is true, and otherwise left to expire. With ``when_late``, the response
        to the next keep-alive is delayed. The client leaves the session when that response arrives, and never closes
        it.
        """
        session = self._clients.sessions.get(self.session_name)
        if session is None:
            return
        if when_late:
            session.on_late_response = lambda: self._leave_late(session)
            return
        del self._clients.sessions[self.session_name]
        self._sim.trace.event("told", self.name, f"leaves session {session.id} {close}")
        if close:
            await session.close()
        else:
            self._sim.trace.seen("session.abandoned")
            await session.abandon()

    def _leave_late(self, session: SimSession) -> None:
        sim = self._sim
        if self._clients.sessions.get(self.session_name) is not session:
            return
        del self._clients.sessions[self.session_name]
        sim.trace.seen("session.abandoned_late")
        self._clients.late_requests.append(sim.loop.create_task(session.abandon(), name="leave a session"))

    async def at_a_node(self, ask: Callable[[Raft], Awaitable[Any]]) -> Any:
        node = self._choose()
        if node is None:
            await asyncio.sleep(0.1)
            raise Stopped("every node is down", outcome="not_applied")
        return await ask(self._sim.raft(node))

    async def increment(self, key: str, by: int = 1, *, node: NodeId | None = None, timeout: float = TIMEOUT) -> Any:
        """Add ``by`` to a counter. Raises: RaftError."""
        return await self._call("increment", key, Increment(key, by), node, timeout, value=str(by))

    async def delete(self, key: str, *, node: NodeId | None = None, timeout: float = TIMEOUT) -> Any:
        return await self._call("delete", key, Delete(key), node, timeout)

    async def cas(
        self,
        key: str,
        expected: bytes | str | None,
        value: bytes | str,
        *,
        node: NodeId | None = None,
        timeout: float = TIMEOUT,
    ) -> Any:
        """Set ``key`` if its value is ``expected`` (None: if it does not exist). Raises: PreconditionFailed,
        RaftError."""
        before = None if expected is None else _bytes(expected)
        command = CompareAndSet(key, before, _bytes(value))
        return await self._call("cas", key, command, node, timeout, value=_bytes(value), expected=before)

    async def get(
        self,
        key: str,
        policy: ReadPolicy = ReadPolicy.READ_INDEX,
        *,
        node: NodeId | None = None,
        timeout: float = TIMEOUT,
    ) -> bytes | None:
        """Return the value of ``key``, or None if the key is absent. Raises: RaftError."""
        found: KeyValue | None = await self._call("get", key, Get(key), node, timeout, policy=policy)
        return None if found is None else found.value

    async def _call(
        self,
        kind: Kind,
        key: str,
        command: Any,
        node: NodeId | None,
        timeout: float,
        *,
        policy: ReadPolicy = ReadPolicy.READ_INDEX,
        **told: Any,
    ) -> Any:
        sim = self._sim
        await sim.start()
        asked = node if node is not None else self._choose()
        call = self._clients.history.call(self.name, kind, key, now=sim.now, consistency=policy.value, **told)
        sim.trace.event("call", self.name, (kind, key, asked), f"{kind} {key} {asked}")
        if asked is None or not sim.is_up(asked):
            sim.trace.event("told", self.name, f"{kind} {key} is down")
            # The chosen node is down, or all nodes are, so the request is not sent.
            sim.trace.seen("client.found_nobody")
            gone = Stopped(f"{asked} is down", outcome="not_applied")
            call.raised(sim.now, gone)
            raise gone
        try:
            raft = sim.raft(asked)
            if kind == "get":
                result = await raft.read(command, policy, timeout=timeout)
            elif isinstance(command, Write):
                result = NEWEST.codec.decode_result((await raft.call(command, timeout=timeout)).body)
            else:
                result = (await raft.write(command, timeout=timeout)).data
        except RaftError as error:
            if kind == "get":
                call.failed(sim.now, error.code)
            else:
                call.raised(sim.now, error)
            sim.trace.event("told", self.name, f"{kind} {key} {type(error).__name__}")
            sim.trace.seen(f"client.{error.outcome}")
            # A command that the state machine rejected is in the log, so skip the check that no disk has it.
            is_in_log = isinstance(error, CommandRejected)
            if error.outcome == "not_applied" and not is_in_log and isinstance(told.get("value"), bytes):
                sim.oracle.failed_for_certain(asked or "", key, told["value"])
            raise
        call.ok(sim.now, result)
        sim.trace.event("told", self.name, f"{kind} {key} {result}")
        sim.trace.seen("client.ok")
        if kind != "get" and isinstance(told.get("value"), bytes):
            sim.oracle.succeeded(asked, key, told["value"], getattr(result, "revision", None))
        return result

    def _choose(self) -> NodeId | None:
        running = self._sim.running + self._sim.copies.up
        return self._random.choice(running) if running else None


class SimClients:
    """All clients of a cluster, with their sessions and the history of their calls."""

    def __init__(self, sim: SimCluster) -> None:
        self.sim = sim
        self.history = History(header=Header(seed=sim.seed))
        self.sessions: dict[str, SimSession] = {}
        """The session that clients currently use for their writes, by session name."""
        self.opened: list[SimSession] = []
        """Every session that was opened."""
        self.late_requests: list[asyncio.Task[None]] = []
        """Duplicates of requests that have not arrived yet."""
        self.locks = SimLocks(sim)
        self._by_name: dict[str, SimClient] = {}

    def get(self, name: str) -> SimClient:
        found = self._by_name.get(name)
        if found is None:
            found = self._by_name[name] = SimClient(self, name, self.sim.stream(f"client/{name}"))
        return found

    async def drop_late_requests(self) -> None:
        """Drop the duplicates of requests that have not arrived yet."""
        tasks, self.late_requests = [task for task in self.late_requests if not task.done()], []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def close(self) -> None:
        await self.locks.close()
        await self.drop_late_requests()
        while self.opened:
            await self.opened.pop().abandon()


def _write_of(command: Any) -> Write:
    return Write(NEWEST.codec.encode_command(command))


def _bytes(value: bytes | str) -> bytes:
    return value.encode() if isinstance(value, str) else value


__all__ = ["SimClient", "SimSession"]
