"""A state machine from a plain ``apply(command)``: the base class for applications that keep little state.

class Add(msgspec.Struct, frozen=True, tag="add"):
    amount: int

class Counter(SimpleStateMachine):
    name = "counter/1"
    command_type = Add
    result_type = int
    state_type = int

    def __init__(self) -> None:
        self.value = 0

    def apply(self, command: Add) -> int:
        self.value += command.amount
        return self.value

    def get_state(self) -> int:
        return self.value

    def set_state(self, state: int) -> None:
        self.value = state
"""

import hashlib
import inspect
import logging
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from raftkit_core.errors import CommandRejected, ConfigError, StorageCorrupt
from raftkit_core.state_machine.checked_snapshots import UNREADABLE, checked_parts, decode_state
from raftkit_core.state_machine.interface import ApplyBatch, MsgspecCodec, RaftStateMachine, commands_of
from raftkit_core.state_machine.levels import Levels
from raftkit_core.state_machine.shapes import PLAIN_TYPES
from raftkit_core.state_machine.state_parts import encoded_parts
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.checkpoint import with_checkpoints
from raftkit_core.util.digest import digest_of

log = logging.getLogger("raftkit.runtime")

_TYPES_ADVICE = "name the types of the state in state_type, or convert them in set_state"


class SimpleStateMachine(RaftStateMachine[Any, Any]):
    """Override ``apply``, ``get_state`` and ``set_state``, and ``query`` if needed.

    ``apply`` must be deterministic: no clock, no randomness, no files, no iteration over sets. To refuse a command,
    raise ``CommandRejected`` before changing anything; any other exception stops the node. Types are whatever msgspec
    can encode. Snapshots keep the order of a dict, so ``apply`` may rely on it. Large dicts and lists of plain values
    (text, bytes, numbers) are encoded piece by piece for a snapshot, while other tasks keep running. The rest of the
    state is encoded all at once, which blocks the event loop, so keep it below some tens of MiB.

    ``apply`` may return a part of the state: its caller gets that as it was right after the command.

    Defining a subclass raises ``TypeError`` if ``apply`` or ``set_state`` is an ``async def``, or if a base names its
    own ``codec`` and the subclass names none.

    Each snapshot is decoded again before the node uses it. If that fails, the node keeps its log, and
    ``raftkit health`` says why. If the state would come back as other types, such as lists for sets, it logs a warning.
    """

    command_type: ClassVar[Any] = Any
    result_type: ClassVar[Any] = Any
    state_type: ClassVar[Any]
    """The type that ``get_state`` returns; it is required. A snapshot is decoded as this type for ``set_state``. With
    ``Any``, sets and tuples come back as lists, and records as dicts."""

    log_index: int = 0
    """During ``apply``, the log index of the command. It grows with every command, so it can serve as an id."""
    time_ms: int = 0
    """During ``apply``, cluster time, the same on every node. It is not wall time."""

    _apply_command: ClassVar[Callable[[Any, Any], Any]]
    _default_codec: ClassVar[MsgspecCodec]
    __is_restored = False
    __has_warned = False

    def __init_subclass__(cls, **arguments: Any) -> None:
        """Make ``apply`` accept both a command, as the subclass defines it, and a batch from the node."""
        super().__init_subclass__(**arguments)
        if "name" not in cls.__dict__ and not hasattr(cls, "name"):
            cls.name = f"{cls.__name__}/1"
        for method in (cls.apply, cls.set_state):
            if inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method):
                raise TypeError(
                    f"{method.__qualname__} is an async def, but a SimpleStateMachine never awaits it: write a plain"
                    " def, or subclass RaftStateMachine"
                )
        if "codec" not in cls.__dict__:
            _check_no_codec_is_hidden(cls)
            cls.codec = cls._default_codec = MsgspecCodec(cls.command_type, cls.result_type)
        plain = cls.__dict__.get("apply")
        if plain is not None:
            cls._apply_command = plain
            cls.apply = _batch_or_command(plain)  # type: ignore[assignment, method-assign]

    if not TYPE_CHECKING:

        def __new__(cls, *args: Any, **kwargs: Any) -> Any:
            made = super().__new__(cls)
            if not hasattr(cls, "state_type"):
                raise ConfigError(
                    f"{cls.__name__} names no state_type, so a snapshot would turn its tuples and sets into lists",
                    hint="name what get_state returns, as in state_type = dict[str, int]; if the machine has data"
                    " already, write state_type = typing.Any to go on as before",
                )
            return made

    @abstractmethod
    def apply(self, command: Any) -> Any:
        """Apply one command and return its result. Raises: CommandRejected to refuse it."""

    @abstractmethod
    def get_state(self) -> Any:
        """Return everything that ``apply`` depends on."""

    @abstractmethod
    def set_state(self, state: Any) -> None:
        """Replace the state with ``state``, a value that ``get_state`` returned on this node or another one."""

    def snapshot(self) -> AsyncIterator[bytes]:
        # Keep the order of dicts: with sorted keys, a machine that iterates over one would behave differently after a
        # restore.
        state = self.get_state()
        cls = type(self)
        if (cls.restore, cls.restore_all) != (SimpleStateMachine.restore, SimpleStateMachine.restore_all):
            return with_checkpoints(encoded_parts(state))  # only the subclass knows what it can restore
        return with_checkpoints(checked_parts(state, self.state_type, self.__warn_of_types))

    def __warn_of_types(self, changed: str) -> None:
        if not self.__has_warned:
            self.__has_warned = True
            log.warning("in a snapshot of %s, %s: %s", self.name, changed, _TYPES_ADVICE)

    async def restore(self, meta: SnapshotMeta, chunks: AsyncIterator[bytes]) -> None:
        """Decode the whole state, then call ``set_state``. Raises: StorageCorrupt."""
        encoded = b"".join([chunk async for chunk in chunks])
        try:
            state = decode_state(encoded, self.state_type)
        except UNREADABLE as error:
            raise StorageCorrupt(
                f"the state of {self.name} cannot be read: {error}",
                subject="state machine",
                verb="restore",
                hint="a type never changes: give state_type a new field with a default instead",
            ) from error
        self.set_state(state)
        self.__is_restored = True

    def digest(self) -> str:
        digest = hashlib.sha256()
        for part in self._digested():
            digest.update(part)
        return digest.hexdigest()

    def digest_in_steps(self) -> str | Awaitable[str | None] | None:
        """See :meth:`RaftStateMachine.digest_in_steps`."""
        if type(self).digest is not SimpleStateMachine.digest:
            return self.digest()
        return digest_of(with_checkpoints(self._digested()))

    def _digested(self) -> Iterator[bytes]:
        state = self.get_state()
        levels = Levels.of(self)
        if self.cluster_level < levels.newest:
            state = levels.as_read_at(self.cluster_level, state)  # omit unused new fields, to match older nodes
        return encoded_parts(state, "deterministic")  # sorted, because equal sets may differ in order

    def _apply_batch(self, batch: ApplyBatch) -> Sequence[Any]:
        results: list[Any] = []
        apply_command = type(self)._apply_command
        keep_result = getattr(batch, "keep_result", None)
        for self.log_index, self.time_ms, command in commands_of(batch):
            try:
                results.append(result := apply_command(self, command))
            except CommandRejected as refusal:
                results.append(refusal.with_traceback(None))
            except (TypeError, AttributeError, LookupError) as error:
                if self.__is_restored:
                    error.add_note(f"the state came from a snapshot; if that has changed its types, {_TYPES_ADVICE}")
                raise
            else:
                if type(result) not in PLAIN_TYPES and keep_result is not None:
                    keep_result(results)
        return results


def _check_no_codec_is_hidden(cls: type[SimpleStateMachine]) -> None:
    """Raises: TypeError if the default codec would replace one that a base has named. Inheriting that one is not
    safe either, because the subclass may have written a log with the default."""
    for base in cls.__mro__[1:]:
        if (codec := vars(base).get("codec")) is vars(base).get("_default_codec"):
            continue
        types = [getattr(base, name, Any) for name in ("command_type", "result_type")]
        if type(codec) is MsgspecCodec and [codec.command_type, codec.result_type] == types:
            return
        given = [
            name if name in vars(cls) else f"{base.__name__}.{name}" if hasattr(base, name) else "typing.Any"
            for name in ("command_type", "result_type")
        ]
        raise TypeError(
            f"{base.__name__} has a codec of its own, so {cls.__name__} must name one too. For a new cluster, write"
            f" `codec = {base.__name__}.codec`. If {cls.__name__} has written a log without that line, it is in"
            f" MessagePack: write `codec = MsgspecCodec({', '.join(given)})`"
        )


def _batch_or_command(plain: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Wrap ``plain`` in an ``apply`` method that accepts either a batch or a single command. The node passes batches;
    tests and ``super().apply(command)`` pass single commands."""

    def apply(self: SimpleStateMachine, command: Any) -> Any:
        if hasattr(command, "entries") and hasattr(command, "seal") and hasattr(command, "last_log_id"):
            return self._apply_batch(command)
        return plain(self, command)

    apply.__doc__ = plain.__doc__
    apply.is_one_by_one = True  # type: ignore[attr-defined]
    apply.__isabstractmethod__ = getattr(plain, "__isabstractmethod__", False)  # type: ignore[attr-defined]
    return apply


def applies_one_by_one(machine: RaftStateMachine) -> bool:
    """Whether ``machine.apply`` takes the commands of a batch from ``commands_of``, and applies each at once."""
    return hasattr(machine.apply, "is_one_by_one")


__all__ = ["SimpleStateMachine"]
