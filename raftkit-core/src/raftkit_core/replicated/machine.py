"""Runs a replicated class as a state machine."""

from __future__ import annotations

import copy
import logging
from collections.abc import AsyncIterator, Callable, Iterator, MappingView, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import cache
from types import FrameType
from typing import Any, ClassVar, NoReturn, TypeAlias, TypeVar

import msgspec

from raftkit_core.errors import CommandRejected, RaftError, StorageCorrupt
from raftkit_core.replicated.base import Replicated
from raftkit_core.replicated.codec import CallCodec
from raftkit_core.replicated.frames import chunks_of, read_frames
from raftkit_core.replicated.legacy import LegacyState
from raftkit_core.replicated.losses import ENCODING_ERRORS
from raftkit_core.replicated.refusals import may_be_local, refusal_of
from raftkit_core.replicated.schema import Method, Schema
from raftkit_core.replicated.state import State
from raftkit_core.replicated.values import PLAIN, POST_INIT, encode
from raftkit_core.state_machine.interface import ApplyBatch, RaftStateMachine, commands_of
from raftkit_core.state_machine.levels import Levels
from raftkit_core.state_machine.nesting import with_stack_headroom
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.system.outcomes import MASK, MAY_BE_LOCAL, OUTCOMES_LEVEL, REFUSED, HashingMachine
from raftkit_core.types.log_id import index_of
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.checkpoint import with_checkpoints
from raftkit_core.util.digest import digest_of
from raftkit_core.util.escaping import escape_traceback, escaped
from raftkit_core.util.profiling import profiled

log = logging.getLogger("raftkit")
log.addFilter(escape_traceback)

T = TypeVar("T")

_MISTAKES = (AttributeError, NameError, TypeError, AssertionError, LookupError, ArithmeticError, RecursionError)
_COPYING = (copy.copy.__code__, copy.deepcopy.__code__)


class ReplicatedMachine(SimpleStateMachine, HashingMachine):
    """Base class of the state machines of replicated classes. :func:`machine_type` creates one subclass per class."""

    schema: ClassVar[Schema]
    codec: CallCodec

    def __init__(self, state_class: type[State] = State) -> None:
        self._state_class = state_class
        self._levels = Levels.of(self)
        self._mistakes: set[tuple[str, type[BaseException]]] = set()
        self._methods = {method.call_type: method for method in self.schema.methods.values()}
        self.reset()

    @property
    def state(self) -> Any:
        """The instance of the replicated class on which this node runs commands and queries."""
        return self._state.instance

    # --- commands and queries ---------------------------------------------------------------------------------------

    def apply(self, command: Any) -> Any:
        """Run a command and return its result. Raises: CommandRejected if the method raises, in which case the state is
        unchanged; MemoryError."""
        return self._apply(command)[0]

    def frees_space(self, command: Any) -> bool:
        return self._methods[type(command)].frees_space

    def _apply_batch(self, batch: ApplyBatch) -> Sequence[Any]:
        results: list[Any] = []
        outcomes = self.outcomes = []
        for self.log_index, self.time_ms, command in commands_of(batch):
            try:
                result, change = self._apply(command)
            except CommandRejected as refusal:
                result, change = refusal.with_traceback(None), REFUSED
            results.append(result)
            outcomes.append(change & MASK)
        return results

    def _apply(self, command: Any) -> tuple[Any, int]:
        """Run a command. Return its result, and the amount by which it changed the state's hash, which is a sum over
        all values."""
        method, state = self._methods[type(command)], self._state
        if isinstance(state, LegacyState):
            return state.apply(method, command, self._log), 0
        body = (
            None if method.is_immutable else with_stack_headroom(encode, command)
        )  # encoded now for a possible second run, because the method may change its arguments
        try:
            state.begin(True)
            result = method.run(state.instance, command)
            return result if type(result) in PLAIN else self._plain(method, result), state.commit()
        except BaseException as raised:
            state.roll_back()
            error = raised
        if isinstance(error, RecursionError) or not isinstance(error, Exception) or state.losses.is_unsure:
            again = _in_new_thread(self._run_again, state, body or encode(command))
            if not isinstance(error, Exception) and type(again) is not type(error):
                raise error  # the second run did not raise it, so it came from a signal handler
            if not isinstance(again, BaseException):
                return again
            error = again
        if isinstance(error, MemoryError):
            raise error
        self._log(method, error)
        refusal = refusal_of(error)
        if may_be_local(error):
            refusal.hint = MAY_BE_LOCAL
        refusal.__context__ = error
        raise refusal from None

    def _run_again(self, state: State, body: bytes) -> tuple[Any, int] | BaseException:
        """Run a failed command again, to learn whether the command itself caused the failure. Return the same pair as
        :meth:`_apply`, or the exception.

        The caller runs this method in a new thread, for three reasons. The stack is empty, so a RecursionError does not
        depend on the caller's depth. No signal handler runs there and raises. And the thread has its own
        ``sys.setprofile`` hook, so a user's profiler is not replaced.

        The hook is set only if a reported data loss may be a false alarm. It saves an object's field values when its
        ``__post_init__`` returns, to tell the fields that the command wrote from derived ones.
        """

        def remember_records(frame: FrameType, event: str, result: Any) -> None:
            code = frame.f_code
            if event == "return" and code.co_name in POST_INIT:
                state.losses.remember(frame.f_locals[code.co_varnames[0]], is_anew=True)
            elif event == "return" and code in _COPYING:
                state.losses.remember_copy(frame.f_locals[code.co_varnames[0]], result)

        try:
            with profiled(remember_records if state.losses.is_unsure else None):
                state.begin(True)
                command = self.codec.decode_command(body)
                method = self._methods[type(command)]
                result = self._plain(method, method.run(state.instance, command))
            return result, state.commit()
        except BaseException as error:
            state.roll_back()
            return error

    def query(self, query: Any) -> Any:
        """Run a query. Raises: BadCommand if ``query`` is not a query of this class; CommandRejected if the method
        raises."""
        query = self.codec.decode_query(query)
        method = self._methods[type(query)]
        result = self._run_query(method, query)
        if not isinstance(result, BaseException):
            return result
        if isinstance(result, RaftError):
            result.message = escaped(str(result.message))
            raise result
        if not isinstance(result, Exception) and type(_in_new_thread(self._run_query, method, query)) is not type(
            result
        ):
            raise result  # a second run did not raise it, so it came from a signal handler
        self._log(method, result)
        raise refusal_of(result) from None

    def _run_query(self, method: Method, query: Any) -> Any:
        """The result of a query, or the exception that it has raised."""
        state = self._state
        try:
            state.begin(False)
            return self._plain(method, method.run(state.instance, query))
        except BaseException as error:
            return error
        finally:
            state.roll_back()

    def _log(self, method: Method, error: BaseException) -> None:
        """Log a method's exception with its traceback. A likely bug, such as a TypeError, is a warning the first time
        that the method raises that type. Everything else is logged at debug level."""
        is_mistake = isinstance(error, _MISTAKES) or (isinstance(error, OSError) and error.errno is not None)
        is_news = is_mistake and (method.name, type(error)) not in self._mistakes
        if is_news:
            self._mistakes.add((method.name, type(error)))
        with suppress(Exception):  # formatting a user's exception may itself raise
            level = logging.WARNING if is_news else logging.DEBUG
            log.log(level, "%s: %s() failed and changed nothing", self.name, method.name, exc_info=error)

    def _plain(self, method: Method, result: Any) -> Any:
        """Convert ``result`` to builtin types that share no mutable object with the state. Sets are sorted if
        possible."""
        if type(result) in PLAIN:
            return result
        result = self._state.in_order(result)
        if self.cluster_level < self._levels.newest:
            result = self._levels.as_read_at(self.cluster_level, result)
        if method.returns_sets:
            with suppress(TypeError):
                return msgspec.to_builtins(result, builtin_types=(bytes,), order="deterministic")
        return msgspec.to_builtins(result, builtin_types=(bytes,), enc_hook=_refuse_result)

    # --- state ------------------------------------------------------------------------------------------------------

    def _empty_state(self) -> State | LegacyState:
        if self.system_level < OUTCOMES_LEVEL:
            return LegacyState(self.schema, self, self._levels)
        return self._state_class(self.schema, self, self._levels.newer_fields(self.cluster_level))

    def reset(self) -> None:
        self._state = self._empty_state()
        for name in self.schema.attributes:
            self._state.load_first(name)

    async def enter_level(self) -> int:
        await self._load(self.snapshot())
        return int(await digest_of(with_checkpoints(self._digested())), 16) & MASK

    def get_state(self) -> Any:
        return self.schema.state_type(**self._state.values())

    def set_state(self, state: Any) -> None:
        loaded = self._empty_state()
        for name, attribute in self.schema.attributes.items():
            loaded.load(name, attribute.shape.decode(with_stack_headroom(encode, getattr(state, name)))[0])
        self._state = loaded

    def snapshot(self) -> AsyncIterator[bytes]:
        return with_checkpoints(chunks_of(self._state.frames()))

    async def restore(self, meta: SnapshotMeta, chunks: AsyncIterator[bytes]) -> None:
        """See :meth:`RaftStateMachine.restore`. Raises: StorageCorrupt; the state is then unchanged."""
        await self._load(chunks)
        self.log_index, self.time_ms = max(index_of(meta.last_log_id), 0), meta.time_ms

    async def _load(self, chunks: AsyncIterator[bytes]) -> None:
        state, attributes = self._empty_state(), self.schema.attributes
        misfits: dict[str, str | None] = {}

        def take(name: str, encoded: msgspec.Raw) -> None:
            if name in attributes:  # an unknown attribute comes from a newer release and is still unused
                part, misfit = attributes[name].shape.decode(encoded)
                state.load(name, part)
                misfits[name] = misfits.get(name) or misfit

        try:
            await read_frames(chunks, take)
            if not misfits and attributes.keys() - self.schema.hidden_at(1):
                raise ValueError("it ends too early")
        except (*ENCODING_ERRORS, RecursionError) as error:
            raise StorageCorrupt(
                f"the state of {self.name} cannot be read: {error}",
                subject="state machine",
                verb="restore",
                hint="a type never changes: add an attribute instead, and name it in new_in",
            ) from error
        for name in attributes:
            if name not in misfits:
                state.load_first(name)
            elif misfits[name]:
                log.warning(
                    "%s: %s holds a value that does not fit its type (%s); it is kept, and a command that changes it"
                    " must make it fit",
                    *(self.name, name, misfits[name]),
                )
        self._state = state

    def _digested(self) -> Iterator[bytes]:
        return self._state.digested()


def _in_new_thread(function: Callable[..., T], *args: Any) -> T:
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(copy_context().run, function, *args).result()


def _refuse_result(value: Any) -> NoReturn:
    if isinstance(value, MappingView | Iterator):
        raise TypeError("the result cannot be an iterator or a view of a dict: put list(…) around it")
    raise TypeError(f"the result cannot hold a value of type {type(value).__name__}: return data, such as a dataclass")


@cache
def machine_type(kind: Any) -> type[ReplicatedMachine]:
    """The state machine of a replicated class. Raises: ConfigError if the class has no command."""
    schema = kind.__raftkit__
    found: type[ReplicatedMachine] = type(
        kind.__name__,
        (ReplicatedMachine,),
        {
            "__module__": kind.__module__,
            "schema": schema,
            "name": schema.name,
            "command_type": schema.command_type,
            "query_type": schema.query_type,
            "result_type": schema.result_type,
            "state_type": schema.state_type,
            "codec": CallCodec(schema),
            "code_hash": schema.code_hash,
            "new_in": schema.new_in,
            "oldest_level": schema.oldest_level,
        },
    )
    return found


MachineChoice: TypeAlias = Callable[[], RaftStateMachine] | type[Replicated]
"""A factory for a node's state machine: a class or function, or a replicated class."""


def machine_maker(machine: MachineChoice) -> Callable[[], RaftStateMachine]:
    """Return a state machine factory: ``machine`` itself, or the one generated for a replicated class."""
    if isinstance(machine, type) and issubclass(machine, Replicated):
        return machine_type(machine)  # type: ignore[arg-type]  # a class is hashable
    return machine  # type: ignore[return-value]
