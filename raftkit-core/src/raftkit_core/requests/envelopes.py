"""Turns a command into the payload of a log entry, and checks it against the cluster's levels and limits."""

from collections.abc import Callable
from typing import Any

from raftkit_core.config import Config
from raftkit_core.errors import BadCommand, RequestTooLarge
from raftkit_core.kv.codec import KvCodec, no_keys
from raftkit_core.requests.sessions import SessionService
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.state_machine.effects import EffectMachine
from raftkit_core.state_machine.interface import MsgspecCodec, RaftStateMachine, checked_encoder_of
from raftkit_core.state_machine.nesting import check_values, with_stack_headroom
from raftkit_core.state_machine.set_order import with_sorted_sets
from raftkit_core.system.levels import ClusterLevels
from raftkit_core.types.entry import (
    ENVELOPE_VERSION,
    Envelope,
    RequestEnvelope,
    encode_body,
    encode_envelope,
    envelope_head,
)
from raftkit_core.types.keys import RecordCommand
from raftkit_core.types.kv import KV_MACHINE, KvCommand, Transaction
from raftkit_core.types.session import SessionSerial

SHORT_BYTES = 255


class Envelopes:
    """Encodes commands into log entry payloads. A payload is an envelope: the encoded command (the body) with the state
    machine's name and, for a session write, the session id and sequence number."""

    def __init__(
        self, machine: RaftStateMachine, levels: ClusterLevels, sessions: SessionService, config: Config
    ) -> None:
        self._config = config
        self._machine = machine
        self._is_class = isinstance(machine, ClassMachine)
        self._has_plain_codec = type(machine.codec) is MsgspecCodec
        self._machine_name = machine.name
        self._never_new = levels.never_new
        self._encode_unchecked = _encoder_of(machine)
        encode = levels.checking(self._encode_unchecked)
        self.encode = machine.checking_recipes(encode) if isinstance(machine, ClassMachine) else encode
        """Encodes a command; returns the body and the decoded command (None if the codec does not give it). Raises:
        BadCommand, LevelTooLow."""
        self._levels = levels
        self._head = envelope_head(machine.name)
        self._short_heads = [self._head + encode_body(bytes(size))[: -size or None] for size in range(SHORT_BYTES + 1)]
        """Precomputed bytes that precede a short encoded command in its payload, indexed by the command's size."""
        self._sessions = sessions
        self._max_entry_bytes = config.max_entry_bytes
        fitting_bytes = config.max_entry_bytes - len(self._head) - len(encode_body(b"")) - 1
        if self._is_class:  # each value takes at least one byte
            fitting_bytes = min(fitting_bytes, config.max_request_values, config.max_request_objects)
        self._short_bytes = min(SHORT_BYTES, fitting_bytes)
        """An encoded command up to this size has a precomputed prefix and cannot exceed a limit, so it needs no
        check."""

    def of(self, command: Any) -> tuple[bytes, Any]:
        """The payload for ``command`` outside a session, and the decoded command (None if the codec does not give it).
        Raises: BadCommand."""
        encode = self._encode_unchecked if type(command) in self._never_new else self.encode
        body, decoded = encode(command)
        size = len(body)
        return self._short_heads[size] + body if size <= self._short_bytes else self.around(body), decoded

    def of_once(self, command: Any, once: SessionSerial) -> tuple[bytes, Any]:
        """As :meth:`of`, for a session write. Raises: as :meth:`encode_once` and :meth:`around`."""
        return self.around(self.encode_once(command), once), None

    def decode(self, body: bytes) -> Any:
        """Decode a command that another program has encoded. Raises: BadCommand."""
        self._check_values(body)
        return self._levels.decode(body)

    def _check_values(self, body: bytes) -> None:
        """Raises: BadCommand for the call of a replicated class with so many values that it could cause an election."""
        if self._is_class:
            try:
                check_values(body, self._config)
            except RequestTooLarge as error:
                raise BadCommand(error.message, hint=error.hint) from None

    def encode_once(self, command: Any) -> bytes:
        """Encode a command for a session write, leaving out newer fields that have their default value. Older and newer
        releases must produce the same bytes, because a retry is recognised by its bytes. Raises: BadCommand,
        LevelTooLow."""
        body, _ = self.encode(command)
        plain = self._levels.without_defaults(command)
        if self._has_plain_codec:
            plain = with_stack_headroom(with_sorted_sets, plain)
        return body if plain is command else self.encode(plain)[0]

    def as_read_here(self, body: bytes, command: Any, *, is_once: bool) -> bytes:
        """Re-encode a command from another program without the fields that this node does not know. Otherwise a member
        with newer code would apply those fields, and the states would differ. Raises: BadCommand, LevelTooLow."""
        own = self.encode_once(command) if is_once else self.encode(command)[0]
        return own if len(own) < len(body) and self._levels.is_typed else body

    def around(self, body: bytes, once: SessionSerial | None = None) -> bytes:
        """Wrap the encoded command ``body`` in a log entry payload. ``once`` is the session and sequence number of a
        session write; that session is renewed. Raises: BadCommand if the payload is too large; as
        ``SessionService.heard``."""
        if once is None:
            size = len(body)
            if size <= self._short_bytes:
                return self._short_heads[size] + body
            payload = self._head + encode_body(body)
        else:
            self._sessions.heard(once)
            fields = ENVELOPE_VERSION, self._machine_name, once.session.id, once.serial, once.acknowledged_floor, body
            check = once.request_check
            payload = encode_envelope(RequestEnvelope(*fields, check % 2**31) if check else Envelope(*fields))
        size = len(payload)
        if size > self._max_entry_bytes and isinstance(self._machine, EffectMachine):
            size -= self._machine.repeated_bytes(body)
        if size > self._max_entry_bytes:
            raise BadCommand(
                f"the command takes {size} bytes, max_entry_bytes is {self._max_entry_bytes}",
                hint="split it, or raise max_entry_bytes on every node",
                reason="too_large",
            )
        self._check_values(body)
        return payload


def _encoder_of(machine: RaftStateMachine) -> Callable[[Any], tuple[bytes, Any]]:
    """Return the machine's checked encoder. If the machine has no keys, its refusal of a command for keys says so."""
    encode = checked_encoder_of(machine.codec)
    if machine.name == KV_MACHINE or isinstance(machine.codec, KvCodec):
        return encode

    def encode_checked(command: Any) -> tuple[bytes, Any]:
        try:
            return encode(command)
        except BadCommand as error:
            if isinstance(command, KvCommand | Transaction | RecordCommand):
                raise no_keys(machine.name) from error
            raise

    return encode_checked
