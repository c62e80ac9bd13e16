"""Serves the :mod:`.frames` of one connection: their window and queue, a task for each, and their responses."""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext
from itertools import repeat
from typing import Any, Literal

import msgspec

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import (
    AccessDenied,
    BadRequest,
    OutcomeUnknown,
    Overloaded,
    RaftError,
    RequestTooLarge,
    RPCTimeout,
)
from raftkit_core.runtime.overload import NOTICED_SECONDS, Caller, current_caller, longest_wait
from raftkit_core.state_machine.nesting import check_values
from raftkit_core.util.checkpoint import checkpoint
from raftkit_http.api.channels import Channels
from raftkit_http.api.deferred import Encoding
from raftkit_http.api.envelope import ErrorBody, node_status_of
from raftkit_http.api.middleware import Call, has_left, log
from raftkit_http.api.redact import info_for
from raftkit_http.api.request_log import OK, SLOW_REQUEST_SECONDS
from raftkit_http.api.result_size import most_result_bytes
from raftkit_http.protocol.frames import LENGTH_BYTES
from raftkit_http.protocol.lock_schema import EnterRequest, GrantedRequest, LeaveRequest
from raftkit_http.protocol.pages import operation_of
from raftkit_http.protocol.results import too_large
from raftkit_http.protocol.schema import (
    MAX_ANSWER_BYTES,
    ReadRequest,
    SessionRequest,
    WriteAnswer,
)
from raftkit_http.routes import locks, sessions
from raftkit_http.routes.framed_queries import FrameOfQueries, route_of
from raftkit_http.routes.framed_writes import (
    load_of,
    propose_frame,
    take_turn_for,
)
from raftkit_http.routes.frames import (
    CLIENT_UNSENT_BYTES,
    MAX_IN_FRAME,
    SOCKET_WINDOW_BYTES,
    UNREAD_FRAMES,
    Frame,
    ManyQueries,
    ManyReads,
    body_of,
    decode_socket_frame,
    has_queries,
    weight_of,
)
from raftkit_http.routes.kv import answer_read, confirm_position, read_keys
from raftkit_http.routes.write import (
    command_of_bytes,
    propose,
    wants_msgpack,
)

FRAME_STEP_BYTES = 1024 * 1024
"""The node lets other asyncio tasks run once it has started to handle this many bytes of frames, or
:data:`MAX_IN_FRAME` writes and reads."""
FRAME_WEIGHT_MIN = 8
"""There a frame counts as at least this many, for the cost of its own task and response."""
READ_STEP_BYTES = 64 * 1024
MESSAGE_BYTES = 256
"""The node lets other asyncio tasks run after it has decoded ``READ_STEP_BYTES``. Each message counts
``MESSAGE_BYTES`` more than its length."""
TOKEN_CHECK_SECONDS = 5.0
_POSTS: dict[str, tuple[type[Any], Callable[[Call, Any], Awaitable[Any]]]] = {
    "/v1/sessions/keep-alive": (SessionRequest, sessions.keep_alive),
    "/v1/places": (EnterRequest, locks.enter),
    "/v1/places/granted": (GrantedRequest, locks.granted),
    "/v1/places/leave": (LeaveRequest, locks.leave),
}
_OPERATIONS = {
    **{op: f"POST /v1/{op.removesuffix('s')}" for op in ("write", "writes", "read", "reads")},
    **{path: f"POST {path}" for path in _POSTS},
}
"""The calls of a frame are counted as those of the route that does the same."""
_PROBE = Frame(0, "reads", ["stale", [""]])
"""With this a ``Client`` tests its connection. It is nobody's call."""
_FAILED = b"\x92\xc2"
"""How ``[false, error]`` begins."""
_outcomes = msgspec.msgpack.Decoder(list[tuple[bool, msgspec.Raw]])
_encoder = msgspec.msgpack.Encoder()


class Taken(msgspec.Struct, frozen=True):
    """A received request frame. ``weight`` is its number of writes or reads, and ``size`` its length in bytes.
    ``deadline`` is on the clock of ``loop.time()``."""

    frame: Frame
    weight: int
    size: int
    deadline: float
    timeout: float


class FrameServer(ABC):
    """Serves the request frames of one connection concurrently, up to ``max_socket_window`` writes and reads and
    :data:`SOCKET_WINDOW_BYTES`. Further frames are queued, or refused if the queue is full. Each frame in flight has a
    task. A subclass receives and sends the bytes."""

    def __init__(self, call: Call, channels: Channels | None = None) -> None:
        """With ``channels``, the connection carries watches, and nothing else."""
        # The connection is one caller. The tasks of its frames inherit this context.
        current_caller.set(Caller(next(call.api._connection_ids), has_left(call.request), sends_frames=True))
        self._call = call
        self._channels = channels
        self._api = call.api
        self._connection = call.connection
        self._as_msgpack = wants_msgpack(call)
        self._looking_up = asyncio.Lock()
        self._in_order = asyncio.Lock()
        """Held by a frame of writes until it proposes its last ones."""
        self._unproposed: set[int] = set()
        """The ``id()`` of each frame of writes whose task has not got that far. No write may overtake these."""
        self._running = 0
        self._running_bytes = 0
        self._pending_responses = 0
        """The frames that have begun and whose response has not been written. A cancelled frame stays counted."""
        self._waiting: deque[Taken] = deque()
        self._waiting_weight = 0
        self._waiting_bytes = 0

    def _check_token(self) -> None:
        """Close the connection of a revoked token, once no response is owed. Each frame and each channel is checked by
        itself."""
        self._token_timer: asyncio.TimerHandle | None = None
        try:
            self._api.access.require_current(self._call.caller)
        except AccessDenied:
            if not self._pending_responses and not (self._channels and self._channels.are_open):
                self._api.own(self.shut_down())
                return
        if self._call.caller.by_token:
            self._token_timer = self._api.loop.call_later(TOKEN_CHECK_SECONDS, self._check_token)

    async def run(self) -> None:
        transport = self._call.request.transport
        if transport is not None:
            transport.set_write_buffer_limits(high=CLIENT_UNSENT_BYTES)
        self._check_token()
        try:
            await (self._read() if self._channels is None else self._channels.serve(self._read(), self._send_data))
        finally:
            if self._token_timer is not None:
                self._token_timer.cancel()
            for taken in self._waiting:  # the client has disconnected, and none of these frames has started
                self._api.received.release(self._call.host, taken.size)
            self._waiting.clear()

    @abstractmethod
    async def shut_down(self) -> None:
        """Close the connection at a stop or a revocation, and tell the client if no response is owed."""

    @abstractmethod
    async def _read(self) -> None:
        """Pass the client's frames to :meth:`_receive` until the connection ends."""

    @abstractmethod
    async def _send_data(self, data: bytes) -> None:
        """Send a response, and wait while the client does not read. It is dropped if the client has disconnected."""

    def _receive(self, data: bytes) -> bytes | None:
        """Begin or queue a frame. If it is refused, return the response; the caller must read no further frames while
        the client does not read those. Raises: BadRequest if ``data`` is not a frame."""
        if self._channels is not None:
            return self._channels.receive(data)
        try:
            check_values(data, self._api.raft.config)
        except RequestTooLarge as error:
            return self._failure(
                Taken(decode_socket_frame(data, UNREAD_FRAMES), 1, len(data), self._call.now(), 0), error
            )
        return self._take(decode_socket_frame(data), len(data))

    def _take(self, frame: Frame, size: int) -> bytes | None:
        limits = self._api.limits
        timeout = limits.default_timeout
        if frame.timeout_ms is not None:
            timeout = min(frame.timeout_ms / 1000, limits.max_timeout)
        taken = Taken(frame, weight_of(frame), size, self._call.now() + timeout, timeout)
        if self._api.closing:  # without a task, so that no response is owed when the connection is shut down
            return self._failure(taken, self._api.stop_error())
        is_full = self._waiting and (
            self._waiting_weight + taken.weight > limits.max_socket_waiting
            or self._waiting_bytes + size > SOCKET_WINDOW_BYTES
        )
        if is_full or not self._api.received.take(self._call.host, size):
            message = f"{limits.max_socket_window} requests of this connection are in flight, and more wait"
            return self._failure(taken, Overloaded(message, hint="await answers before you send more"))
        if not self._waiting and self._fits_window(taken):
            self._begin(taken)
        else:
            self._waiting.append(taken)
            self._waiting_weight += taken.weight
            self._waiting_bytes += size
        return None

    def _fits_window(self, taken: Taken) -> bool:
        return not self._running or (
            self._running + taken.weight <= self._api.limits.max_socket_window
            and self._running_bytes + taken.size <= SOCKET_WINDOW_BYTES
        )

    def _begin(self, taken: Taken) -> None:
        self._pending_responses += 1
        self._running += taken.weight
        self._running_bytes += taken.size
        self._start(taken)

    def _start(self, taken: Taken) -> None:
        if taken.frame.op in ("write", "writes"):
            self._unproposed.add(id(taken.frame))
        # Writes keep their order although each frame has its own task: tasks start in the order of their creation,
        # resume from ``checkpoint`` in that order, and wait again only under ``_in_order`` until they have proposed.
        self._api.own(self._serve(taken))

    def _ended(self, ended: Taken) -> None:
        self._running -= ended.weight
        self._running_bytes -= ended.size
        self._api.received.release(self._call.host, ended.size)
        if self._waiting:
            self._begin_waiting()

    def _begin_waiting(self) -> None:
        while self._waiting and self._fits_window(self._waiting[0]):
            taken = self._waiting.popleft()
            self._waiting_weight -= taken.weight
            self._waiting_bytes -= taken.size
            began = taken.deadline - taken.timeout
            seconds = longest_wait(taken.timeout, NOTICED_SECONDS)
            if self._call.now() >= began + seconds:  # it is refused while the client still waits for that
                taken = msgspec.structs.replace(taken, deadline=began + seconds, timeout=seconds)
            self._begin(taken)

    async def _serve(self, taken: Taken) -> None:
        try:
            await checkpoint(max(taken.weight, FRAME_WEIGHT_MIN) / MAX_IN_FRAME + taken.size / FRAME_STEP_BYTES)
            await self._send_pending(self._finish(taken, await self._respond(taken)))
        finally:
            self._unproposed.discard(id(taken.frame))
            self._ended(taken)

    def _error_body(self, error: BaseException) -> ErrorBody:
        return ErrorBody.of(info_for(self._call.caller, error))

    def _refusal(self, frame: Frame, error: BaseException) -> tuple[int, bool, ErrorBody]:
        """The response to a frame that has failed as a whole."""
        if has_queries(frame):
            for route, count in Counter(map(route_of, frame.body[1][: weight_of(frame)])).items():
                self._api.metrics.request(route, node_status_of(error), count)
        return frame.id, False, self._error_body(error)

    def _failure(self, taken: Taken, error: BaseException) -> bytes:
        return self._finish(taken, self._refusal(taken.frame, error))

    def _finish(self, taken: Taken, answer: tuple[int, bool, Any]) -> bytes:
        """Count the calls of a frame, and return its encoded response."""
        if not taken.frame.id and taken.frame == _PROBE:
            return self._encode(answer)
        _, is_ok, data = answer
        if has_queries(taken.frame):
            queries = taken.frame.body[1][: taken.weight]
            by_operation: dict[str, list[Any]] = {}
            for operation, outcome in zip(map(operation_of, queries), data if is_ok else repeat(data), strict=False):
                by_operation.setdefault(operation, []).append(outcome)
            for operation, outcomes in by_operation.items():
                self._count(taken, operation, len(outcomes), _query_errors(outcomes) if is_ok else outcomes)
        else:
            self._count(taken, _OPERATIONS[taken.frame.op], taken.weight, _errors_in(taken, is_ok, data))
        return self._encode(answer)

    def _count(self, taken: Taken, operation: str, weight: int, errors: Sequence[ErrorBody | None]) -> None:
        """Count ``weight`` calls of a frame, of which ``errors`` have not succeeded."""
        call = self._call
        requests = self._api._log
        succeeded = weight
        if errors:
            succeeded -= len(errors)
            for (code, reason), calls in Counter((each.code, each.reason) for each in errors if each).items():
                requests.count(operation, code, call.caller.name, calls)
                if code == Overloaded.code and not isinstance(reason, str):
                    requests.overloaded(call.caller.name, call.host, calls)
        if succeeded:
            requests.count(operation, OK, call.caller.name, succeeded)
        seconds = call.now() - taken.deadline + taken.timeout
        if seconds > NOTICED_SECONDS and not _waits_for_a_lock(taken.frame):
            requests.delayed(call.caller.name, call.host, weight)
            if seconds > SLOW_REQUEST_SECONDS:
                requests.slow(operation, call.caller.name, call.host, taken.size, seconds, weight)

    def _encode(self, answer: tuple[int, bool, Any]) -> bytes:
        try:
            data = _encoder.encode(answer)
        except Exception as error:
            # The state machine's result cannot be encoded, but the client must get a response.
            log.exception("an answer cannot be encoded")
            return _encoder.encode((answer[0], False, self._error_body(error)))
        if len(data) + LENGTH_BYTES <= MAX_ANSWER_BYTES:
            return data
        # The client would close the connection, and lose the responses to all its requests.
        frame_id, _, body = answer
        if isinstance(body, list) and isinstance(body[0], tuple):
            return _encoder.encode((frame_id, True, self._fitting(body, len(data))))
        refusal = too_large(len(data), is_write=isinstance(body, WriteAnswer))
        return _encoder.encode((frame_id, False, self._error_body(refusal)))

    def _fitting(self, outcomes: list[tuple[bool, Any]], size: int) -> list[tuple[bool, Any]]:
        """Replace the largest results of writes by errors, until their response of ``size`` bytes is small enough."""
        refusal = False, self._error_body(too_large(size, is_write=True))
        sizes = {number: len(_encoder.encode(body)) for number, (is_ok, body) in enumerate(outcomes) if is_ok}
        fitting = list(outcomes)
        for number in sorted(sizes, key=sizes.__getitem__, reverse=True):
            if size + LENGTH_BYTES <= MAX_ANSWER_BYTES:
                break
            fitting[number] = refusal
            size -= sizes[number] - len(_encoder.encode(refusal))
        return fitting

    async def _send_pending(self, data: bytes) -> None:
        await self._send_data(data)
        self._pending_responses -= 1

    async def _writable(self) -> None:
        if self._connection is not None:
            await self._connection.writable()

    async def _respond(self, taken: Taken) -> tuple[int, bool, Any]:
        frame, deadline = taken.frame, taken.deadline
        call = Call(
            self._api,
            self._call.request,
            self._call.query,
            deadline,
            owned=True,
            caller=self._call.caller,
            is_deadline_given=frame.timeout_ms is not None,
        )
        call.body_bytes = taken.size
        try:
            call.caller = self._call.caller = self._api.access.require_current(call.caller)
            if deadline <= call.now():
                raise Overloaded("the request timed out in the queue", hint="send less, or give a longer timeout")
            with self._api._admitted(frame.op, "write", count=frame.op != "/v1/places/granted"), call.timeout():
                data = await self._execute(call, frame)
                returns_records = call.changing and call.held_bytes
                return frame.id, True, await _encoded(call, data) if returns_records else data
        except RaftError as error:
            return self._refusal(frame, error)
        except TimeoutError:
            late = OutcomeUnknown if call.changing else RPCTimeout
            outcome: Literal["unknown", "not_applied"] = "unknown" if call.changing else "not_applied"
            return self._refusal(frame, late("no answer within the deadline", outcome=outcome))
        except Exception as error:
            log.exception("a %s frame failed", frame.op)
            return self._refusal(frame, error)
        finally:
            call.release()

    @asynccontextmanager
    async def _turn_of(self, frame: Frame) -> AsyncIterator[None]:
        """Keeps later writes back during the block, right after which ``frame`` must propose its last ones."""
        async with self._in_order:
            yield
        self._unproposed.discard(id(frame))

    async def _execute(self, call: Call, frame: Frame) -> Any:
        if frame.op in _POSTS:
            return await _post(call, frame)
        if frame.op in ("write", "writes"):
            call.caller.require("write")
        if frame.op == "writes":
            return await propose_frame(call, frame.body, self._turn_of(frame))
        if frame.op == "write":
            if type(frame.body) is not bytes:
                raise BadRequest("the body of a write is the encoded command (bytes)")
            async with self._turn_of(frame):
                load = load_of(frame.body, call.raft)
                await take_turn_for(load)
                command = await call.decoded(command_of_bytes, call.node, frame.body)
                await call.reserve(most_result_bytes(command, call.raft.config), is_write=True)
                await take_turn_for(load)
            return await propose(call, command)
        if has_queries(frame):
            return await self._queries(call, body_of(frame, ManyQueries))
        request = body_of(frame, ManyReads) if frame.op == "reads" else body_of(frame, ReadRequest)
        await confirm_position(call, ReadPolicy(request.consistency))
        async with self._looking_up:
            await self._writable()
            if isinstance(request, ManyReads):
                return await _encoded(call, await read_keys(call, request.keys, ReadPolicy.STALE))
            await call.take_turn()
            _, data = await answer_read(call, msgspec.structs.replace(request, consistency="stale"))
            return await _encoded(call, data)

    async def _queries(self, call: Call, request: ManyQueries) -> list[msgspec.Raw | None]:
        policy = ReadPolicy(request.consistency)
        await confirm_position(call, policy)
        queries = FrameOfQueries(call, policy, request.queries)
        async with nullcontext() if queries.may_overlap else self._looking_up:
            await self._writable()
            return await queries.outcomes()


def _errors_in(taken: Taken, is_ok: bool, data: Any) -> list[ErrorBody]:
    """The error of each call that has failed, in a frame without queries."""
    if not is_ok:
        return [data] * taken.weight
    if taken.frame.op == "writes":
        if type(data) is msgspec.Raw:  # it has records, which need not be decoded
            failed = [body for has_succeeded, body in _outcomes.decode(data) if not has_succeeded]
            return [msgspec.msgpack.decode(body, type=ErrorBody) for body in failed]
        return [body for has_succeeded, body in data if not has_succeeded]
    return []


def _query_errors(outcomes: list[msgspec.Raw | None]) -> list[ErrorBody | None]:
    """The error of each query that has failed, and None for each declined one, which comes again by POST."""
    unanswered = [each for each in outcomes if each is None or bytes(each)[:2] == _FAILED]
    return [
        None if each is None else msgspec.msgpack.decode(each, type=tuple[bool, ErrorBody])[1] for each in unanswered
    ]


def _waits_for_a_lock(frame: Frame) -> bool:
    return frame.op == "/v1/places/granted" or (type(frame.body) is dict and bool(frame.body.get("wait_ms")))


async def _encoded(call: Call, data: Any) -> msgspec.Raw:
    """Encode ``data``, which may have deferred parts. It counts towards ``max_unsent_bytes`` meanwhile, or many
    connections that read at the same moment could all pass that limit."""
    encoding = Encoding(data, as_msgpack=True)
    with call.api.sending(call.host, encoding.size):
        return msgspec.Raw(await encoding.in_steps())


async def _post(call: Call, frame: Frame) -> Any:
    """Handle a frame whose ``op`` is the path of a POST route, as that route would. The metrics count it as a request
    to that route."""
    into, handler = _POSTS[frame.op]
    try:
        call.caller.require("write")
        answer = await handler(call, body_of(frame, into))
    except RaftError as error:
        call.api.metrics.request(frame.op, node_status_of(error))
        raise
    call.api.metrics.request(frame.op, 200)
    return answer
