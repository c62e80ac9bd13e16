"""The writes of a frame: they are decoded and proposed in batches, between which other tasks run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any

import msgspec

from raftkit_core.errors import (
    BadRequest,
    Overloaded,
    RaftError,
    RequestTooLarge,
)
from raftkit_core.state_machine.nesting import count_values
from raftkit_core.types.keys import MAX_BYTES_AT_ONCE
from raftkit_core.types.kv import KV_MACHINE
from raftkit_core.types.session import SessionRef, SessionSerial
from raftkit_core.util.checkpoint import checkpoint
from raftkit_http.api.envelope import ErrorBody
from raftkit_http.api.middleware import Call
from raftkit_http.api.redact import info_for
from raftkit_http.api.result_size import most_result_bytes
from raftkit_http.protocol.printable import clean
from raftkit_http.protocol.schema import (
    WriteAnswer,
)
from raftkit_http.routes.frames import (
    ManyWrites,
    SerialWrite,
)
from raftkit_http.routes.write import (
    checks_requests,
    command_of_bytes,
    propose_many,
    request_check,
    session_ref,
)

if TYPE_CHECKING:
    from raftkit_core import Raft

STEP_LOAD = 1 / 8
"""The node lets other asyncio tasks run after it has decoded or encoded commands with this :func:`load_of`."""
LIGHT_LOAD = 1 / 512
"""Commands with no more than this load never wait for that."""
SINGLE_KEY_BYTES = 4096
"""The values of a command for one key are not counted up to this size, which would slow down small writes."""


def writes_of(body: Any) -> tuple[SessionRef | None, list[SerialWrite]]:
    """The session and the writes in the body of a ``writes`` frame. Raises: BadRequest."""
    try:
        many = msgspec.convert(body, ManyWrites, strict=True, builtin_types=(bytes,))
    except (msgspec.ValidationError, RecursionError) as error:
        raise BadRequest(f"these are not writes: {clean(str(error))}") from error
    if many.session is not None:
        return session_ref(many.session), many.writes
    for write in many.writes:
        if write.serial or write.acknowledged_floor:
            raise BadRequest("a serial needs a session")
    return None, many.writes


def serials_of(raft: Raft, session: SessionRef | None, writes: Iterable[SerialWrite]) -> list[SessionSerial] | None:
    if session is None:
        return None
    if not checks_requests(raft):
        return [SessionSerial(session, write.serial, write.acknowledged_floor) for write in writes]
    return [
        SessionSerial(session, write.serial, write.acknowledged_floor, request_check(write.command)) for write in writes
    ]


async def propose_frame(call: Call, body: Any, in_order: AbstractAsyncContextManager[None]) -> list[tuple[bool, Any]]:
    session, all_writes = writes_of(body)
    answers: list[WriteAnswer | RaftError] = []
    batch = None
    async with in_order:
        for writes, load in _batches(all_writes, call.raft):
            if batch is not None:
                answers += await batch.propose()
            await take_turn_for(load)
            batch = await call.decoded(_Batch, call, session, writes)
            await batch.reserve()
            await take_turn_for(load)
    assert batch is not None, "a frame has a write"
    return outcomes_of(call, answers + await batch.propose())


class _Batch:
    """Writes of one frame that are decoded in one step, and proposed in another."""

    def __init__(self, call: Call, session: SessionRef | None, writes: Sequence[SerialWrite]) -> None:
        self._call = call
        self._session = session
        self._writes = writes
        self._refused: dict[int, RaftError] = {}
        self._commands: dict[int, Any] = {}
        for number, write in enumerate(writes):
            try:
                self._commands[number] = command_of_bytes(call.node, write.command)
            except RaftError as error:
                self._refused[number] = error

    async def reserve(self) -> None:
        """Reserve memory for the results. Refuse the commands whose results may not fit into the frame's response."""
        call, config = self._call, self._call.raft.config
        for number, command in list(self._commands.items()):
            if size := most_result_bytes(command, config):
                try:
                    if call.held_bytes + size > MAX_BYTES_AT_ONCE:
                        raise Overloaded(
                            f"the writes of one frame may ask for {MAX_BYTES_AT_ONCE} bytes of values",
                            hint="send this one again, in another frame",
                        )
                    await call.reserve(size, is_write=True)
                except Overloaded as error:
                    self._refused[number] = error.with_traceback(None)
                    del self._commands[number]

    async def propose(self) -> list[WriteAnswer | RaftError]:
        """Return the result or the error of each write."""
        call = self._call
        serials = serials_of(self._call.raft, self._session, (self._writes[number] for number in self._commands))
        is_first = not call.changing
        try:
            done = await propose_many(call, [*self._commands.values()], serials) if self._commands else ()
        except RaftError as error:
            if is_first:
                raise
            done = [error] * len(self._commands)  # an error of the whole frame would deny the earlier writes
        answers = self._refused | dict(zip(self._commands, done, strict=True))
        return [answers[number] for number in range(len(self._writes))]


def _batches(writes: list[SerialWrite], raft: Raft) -> Iterator[tuple[list[SerialWrite], float]]:
    """Split ``writes`` into batches that are no more work than the largest single command. Yield each with its load."""
    start = 0
    total = 0.0
    for number, write in enumerate(writes):
        load = load_of(write.command, raft)
        if total + load > 1:
            yield writes[start:number], total
            start = number
            total = 0.0
        total += load
    yield writes[start:], total


def load_of(command: bytes, raft: Raft) -> float:
    """The work of decoding ``command``, as a fraction of the work for the largest command that is accepted."""
    config = raft.config
    if len(command) <= SINGLE_KEY_BYTES and b"transaction" not in command and raft.machine.name == KV_MACHINE:
        return 1 / config.max_request_objects  # the tag of every command with several parts has that word
    try:
        values, objects = count_values(command, config)
    except RequestTooLarge:
        return 1.0
    return max(values / config.max_request_values, objects / config.max_request_objects)


async def take_turn_for(load: float) -> None:
    if load > LIGHT_LOAD:
        await checkpoint(load / STEP_LOAD)


def outcomes_of(call: Call, answers: Iterable[WriteAnswer | RaftError]) -> list[tuple[bool, Any]]:
    """The data of the response to a ``writes`` frame."""
    return [
        (False, ErrorBody.of(info_for(call.caller, answer))) if isinstance(answer, RaftError) else (True, answer)
        for answer in answers
    ]
