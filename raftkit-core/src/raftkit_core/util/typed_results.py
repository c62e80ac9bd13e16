"""Converts the results of commands and queries to the type that the caller names."""

from typing import Any

import msgspec

from raftkit_core.errors import ConfigError, RaftError

_TYPE_HINT = "name the type that the state machine returns"


def command_result[T](result: Any, result_type: type[T]) -> T:
    """Raises: RaftError with the outcome ``applied``."""
    try:
        return _converted(result, result_type)
    except (msgspec.ValidationError, TypeError) as error:
        message = f"the command was applied, but its result cannot be read: {error}"
        raise RaftError(message, hint=_TYPE_HINT, outcome="applied") from error


def query_result[T](result: Any, result_type: type[T]) -> T:
    """Raises: ConfigError."""
    try:
        return _converted(result, result_type)
    except (msgspec.ValidationError, TypeError) as error:
        raise ConfigError(f"the result of the query cannot be read: {error}", hint=_TYPE_HINT) from error


def _converted[T](result: Any, result_type: type[T]) -> T:
    """Convert ``result`` to built-in types and then to ``result_type``. A remote client receives built-in types too, so
    an embedded node accepts the same result types as a remote client."""
    return msgspec.convert(msgspec.to_builtins(result, builtin_types=(bytes,)), result_type, str_keys=True)
