"""Encodes and decodes the calls of a replicated class. A new call with an unknown parameter is refused."""

from __future__ import annotations

from functools import partial, reduce
from operator import or_
from typing import Any

import msgspec

from raftkit_core.errors import BadCommand
from raftkit_core.replicated import datatypes
from raftkit_core.replicated.losses import ENCODING_ERRORS, unknown_field
from raftkit_core.replicated.refusals import may_be_local, refusal_of
from raftkit_core.replicated.schema import MethodCall, Schema, encode_call
from raftkit_core.replicated.timers import Fire
from raftkit_core.replicated.values import encode
from raftkit_core.state_machine.interface import MsgspecCodec
from raftkit_core.state_machine.nesting import MAX_COMMAND_DEPTH, is_deeper, with_stack_headroom


class CallCodec(MsgspecCodec):
    """Codec for the method calls of a replicated class.

    Results are decoded as untyped data; the caller converts them to the method's return type. ``decode_command``
    ignores unknown parameters, because logs written by earlier releases may contain some.
    """

    type_info = staticmethod(datatypes.type_info)

    def __init__(self, schema: Schema) -> None:
        super().__init__(reduce(or_, [each.call_type for each in schema.described.values()]), Any)
        self.result_type = schema.result_type
        self._schema = schema
        self._encoder = datatypes.ENCODER
        self._command = datatypes.decoder(schema.command_type)
        self._query = datatypes.decoder(schema.query_type)
        self._simple = {each.call_type for each in schema.commands.values() if each.is_immutable and not schema.new_in}
        """Call types that can skip the check for unknown fields: their arguments are immutable, and the class declares
        no additions by later releases (``new_in``)."""

    def encode_checked(self, command: Any) -> tuple[bytes, Any]:
        if type(command) is Fire:
            return encode(command), command
        if type(command) in self._simple:
            body, decoded = self._encode_and_decode(command)
        else:
            body = encode_call(command)
            decoded = self.decode_request(body)
        if len(body) > MAX_COMMAND_DEPTH and is_deeper(body, MAX_COMMAND_DEPTH):
            raise BadCommand(f"the command is nested deeper than {MAX_COMMAND_DEPTH} levels", hint="flatten it")
        return body, decoded

    def encode_command(self, command: Any) -> bytes:
        return self.encode_checked(command)[0]

    def decode_command(self, body: bytes) -> Any:
        """Decode a command. Raises: BadCommand, also if an argument's ``__post_init__`` raises. An error that may occur
        only on this node, such as OSError, is raised unchanged."""
        try:
            return super().decode_command(body)
        except Exception as error:
            if (fire := _as_fire(body)) is not None:
                return fire
            if isinstance(error, BadCommand) or may_be_local(error):
                raise
            raise BadCommand(f"the command cannot be decoded: {refusal_of(error)}") from error

    def decode_request(self, body: bytes) -> Any:
        """Decode a command that is not in the log yet. Raises: BadCommand, also for an unknown parameter."""
        command = self.decode_command(body)
        if type(command) is Fire:
            raise BadCommand(f"this is no command of {self._schema.name}: only the leader fires timers")
        return self._whole(body, command)

    def decode_skipped(self, body: bytes) -> Fire | None:
        """Return the command to apply in place of an entry that an operator has skipped. The timer that a skipped entry
        fired must be removed, or it would fire again."""
        fire = _as_fire(body)
        return None if fire is None else Fire(fire.key, is_skipped=True)

    def decode_query(self, query: Any) -> Any:
        """Return ``query`` as a call whose arguments were encoded and decoded, like those of a command.

        ``query`` may also be the result of ``query_as_json``, or a call whose class comes from a second import of the
        same module; the returned call always has this codec's own class. Raises: BadCommand.
        """
        try:
            if not isinstance(query, MethodCall | str):
                data, query = query, datatypes.convert(query, self._schema.query_type)
                self._check_known(data, query)
            body = msgspec.convert(query, bytes) if isinstance(query, str) else encode_call(query)
            return self._whole(body, with_stack_headroom(self._query.decode, body))
        except ENCODING_ERRORS as error:
            raise BadCommand(f"this is no query of {self._schema.name}: {error}") from error
        except (BadCommand, MemoryError):
            raise
        except Exception as error:  # from the __post_init__ of an argument
            raise BadCommand(f"the query cannot be decoded: {refusal_of(error)}") from error

    def _whole(self, body: bytes, call: Any) -> Any:
        """Return ``call``, decoded from ``body``. Raises: BadCommand if decoding dropped an unknown field."""
        if with_stack_headroom(encode, call) != body:
            try:
                data = with_stack_headroom(msgspec.msgpack.decode, body)
            except ENCODING_ERRORS:  # a dict key that is a struct or dataclass cannot be decoded without its type
                data = msgspec.msgpack.decode(body, type=dict[str, msgspec.Raw])
            self._check_known(data, call)
        return call

    def _check_known(self, data: Any, call: Any) -> None:
        if (unknown := with_stack_headroom(partial(unknown_field, data), call)) is not None:
            raise BadCommand(
                f"{type(call).__name__}() of {self._schema.name} does not know {unknown!r} on this node;"
                " nothing was done",
                hint="pass only what the class declares; if a newer release adds it, upgrade all nodes first",
            )


class _Other(msgspec.Struct, tag="<other>"):
    """Makes the decoder below require the tag, as it does only for a union."""


_decode_fire = msgspec.msgpack.Decoder(Fire | _Other).decode


def _as_fire(body: bytes) -> Fire | None:
    try:
        found = _decode_fire(body)
    except (*ENCODING_ERRORS, RecursionError):
        return None
    return found if type(found) is Fire else None
