"""Encodes commands and results of ``kv/1``, and keeps invalid commands out of the log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import msgspec

from raftkit_core.errors import BadCommand
from raftkit_core.state_machine.interface import MsgspecCodec
from raftkit_core.types.kv import (
    MAX_KEY_BYTES,
    MAX_TRANSACTION_COMMANDS,
    CompareAndSet,
    Delete,
    KvCommand,
    Put,
    Transaction,
    WriteResult,
)

_CERTAINLY_SHORT = MAX_KEY_BYTES // 4
"""A key with at most this many characters cannot exceed ``MAX_KEY_BYTES`` in UTF-8, so its size needs no check."""
_TRANSACTION_TAG = msgspec.msgpack.encode(Transaction.__struct_config__.tag)
_SHORTEST_BYTES = len(msgspec.msgpack.encode(Put("k", b"")))
BATCH_COMMANDS = 4096
"""Maximum number of commands applied in one batch, including those inside transactions. The limit bounds how long one
batch blocks the event loop."""


class KvCodec(MsgspecCodec):
    """Codec of all implementations of the key-value state machine ``kv/1``. A rejected command reaches its client as an
    error, so this codec never encodes a rejection as a result.

    The field types let decoding check everything except the byte length of a long key, and repeated keys.
    """

    optional_types = (Transaction,)

    def __init__(self) -> None:
        super().__init__(KvCommand | Transaction, WriteResult)
        self._result = msgspec.msgpack.Decoder(WriteResult | tuple[WriteResult, ...])
        self._encode = self._encoder.encode
        self._decode_single = msgspec.msgpack.Decoder(KvCommand).decode

    def encode_command(self, command: Any) -> bytes:
        return self.encode_checked(command)[0]

    def encode_checked(self, command: Any) -> tuple[bytes, KvCommand | Transaction]:
        """Return the body and the command it decodes to. Raises: BadCommand."""
        if type(command) is Put and type(command.value) is bytes and command.if_revision is None:
            key = command.key
            if type(key) is str and key:
                try:
                    encode = self._encode
                    body = encode(command)
                except ValueError as error:  # the key is not valid Unicode
                    raise BadCommand(f"the command cannot be encoded: {error}") from error
                if len(body) <= MAX_KEY_BYTES or len(key) <= _CERTAINLY_SHORT:
                    return body, command  # the key is short enough, and decoding gives an equal command
        try:
            body, decoded = self._encode_and_decode(command)
        except BadCommand:
            if isinstance(command, Put | Delete | CompareAndSet) and isinstance(command.key, str):
                check_command(command)  # raises a clearer error than the decoder, if it finds the cause
            elif isinstance(command, Transaction):
                _check_count(command)
            raise
        check_command(decoded)
        return body, decoded

    def decode_command(self, body: bytes) -> Any:
        try:
            command = self._command.decode(body)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise BadCommand(f"the command cannot be decoded: {error}") from error
        if type(command) is Transaction or len(command.key) > _CERTAINLY_SHORT:
            check_command(command)
        return command

    def decode_commands(self, bodies: list[bytes]) -> list[Any]:
        """Decode each body as ``decode_command`` does. Raises: BadCommand."""
        try:
            commands = list(map(self._decode_single, bodies))
        except (msgspec.MsgspecError, ValueError, RecursionError):  # a transaction, or a bad command
            return [KvCodec.decode_command(self, body) for body in bodies]
        if max(map(len, bodies), default=0) > _CERTAINLY_SHORT:
            for command in commands:
                if len(command.key) > _CERTAINLY_SHORT:
                    check_command(command)
        return commands


def batch_length(payloads: Sequence[bytes], size_bytes: int) -> int:
    """Return how many of the first ``payloads`` fit into one batch. Transactions must not take the batch beyond
    ``BATCH_COMMANDS`` commands.

    Nothing is decoded, so the number of commands in a transaction is estimated, and never too low.
    """
    if size_bytes > BATCH_COMMANDS * _SHORTEST_BYTES and _TRANSACTION_TAG in b"".join(payloads):
        commands = 0
        for position, payload in enumerate(payloads):
            most = MAX_TRANSACTION_COMMANDS if _TRANSACTION_TAG in payload else 1
            commands += min(most, len(payload) // _SHORTEST_BYTES)
            if commands > BATCH_COMMANDS:
                return position
    return len(payloads)


def check_command(command: KvCommand | Transaction) -> None:
    """Raises: BadCommand if a key is empty, too long or repeated in a transaction, or if ``if_revision`` is
    negative."""
    if isinstance(command, Transaction):
        _check_keys(command)
        return
    try:
        size = len(command.key.encode())
    except UnicodeEncodeError as error:
        raise BadCommand(f"the key is not valid Unicode: {error}") from error
    if size == 0:
        raise BadCommand("the key is empty", hint="give a key of at least one character")
    if size > MAX_KEY_BYTES:
        raise BadCommand(f"the key has {size} bytes, at most {MAX_KEY_BYTES} are allowed", hint="use a shorter key")
    if not isinstance(command, CompareAndSet) and command.if_revision is not None and command.if_revision < 0:
        raise BadCommand(
            f"if_revision is {command.if_revision}", hint="give the key's revision, or 0 if it must not exist"
        )


def _check_count(transaction: Transaction) -> None:
    if not isinstance(transaction.commands, list | tuple):
        raise BadCommand(
            f"a transaction takes a list of commands, not {type(transaction.commands).__name__}",
            hint="kv_transaction([Put(…), Delete(…)])",
        )
    count = len(transaction.commands)
    if not 1 <= count <= MAX_TRANSACTION_COMMANDS:
        raise BadCommand(
            f"the transaction has {count} commands, 1 to {MAX_TRANSACTION_COMMANDS} are allowed",
            hint="split it" if count else "give at least one command",
        )


def _check_keys(transaction: Transaction) -> None:
    keys = [command.key for command in transaction.commands]
    if max(map(len, keys)) > _CERTAINLY_SHORT:
        for command in transaction.commands:
            check_command(command)
    if len(set(keys)) < len(keys):
        key, count = Counter(keys).most_common(1)[0]
        raise BadCommand(
            f"the transaction has {count} commands for the key {key[:60]!a}", hint="give one command for each key"
        )


__all__ = ["KvCodec"]
