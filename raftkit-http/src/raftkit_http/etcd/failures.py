"""Errors as etcd reports them: a gRPC status code, the HTTP status for that code, and a message.

Clients recognise some errors by their message, so those have etcd's exact words.
"""

from enum import IntEnum
from typing import Any

import msgspec
from aiohttp import web

from raftkit_core import errors
from raftkit_http.api.envelope import node_status_of
from raftkit_http.api.redact import info_for
from raftkit_http.etcd.responses import json_response
from raftkit_http.server.access import NOBODY, Caller, TooManyFailures, Unauthenticated


class Code(IntEnum):
    """The gRPC status codes that the gateway uses."""

    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


_HTTP_STATUS = {
    Code.INVALID_ARGUMENT: 400,
    Code.NOT_FOUND: 404,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 412,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
    Code.UNAUTHENTICATED: 401,
}

TOO_LARGE = "request is too large"
TOO_MANY_OPERATIONS = "too many operations in txn request"

_INVALID_COMMANDS = {
    "duplicate_key": "duplicate key given in txn request",
    "too_many_operations": TOO_MANY_OPERATIONS,
    "too_large": TOO_LARGE,
}
"""The reason of an invalid command, and etcd's message for the same mistake."""

_TRANSLATIONS: tuple[tuple[type[errors.RaftError], Code, str | None], ...] = (
    (Unauthenticated, Code.UNAUTHENTICATED, "etcdserver: invalid auth token"),
    (TooManyFailures, Code.RESOURCE_EXHAUSTED, None),
    (errors.AccessDenied, Code.PERMISSION_DENIED, None),
    (errors.LeaseNotFound, Code.NOT_FOUND, "etcdserver: requested lease not found"),
    # Only ignore_value and ignore_lease have a precondition: the key must exist.
    (errors.PreconditionFailed, Code.INVALID_ARGUMENT, "etcdserver: key not found"),
    (errors.NoSpace, Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
    (errors.TooManyKeys, Code.RESOURCE_EXHAUSTED, None),
    (errors.Compacted, Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"),
    (errors.RequestTooLarge, Code.INVALID_ARGUMENT, f"etcdserver: {TOO_LARGE}"),
    (errors.BadRequest, Code.INVALID_ARGUMENT, None),
    (errors.BadCommand, Code.INVALID_ARGUMENT, None),
)
"""The code for each error, and etcd's message if it has one. The first match counts."""


class EtcdError(errors.BadRequest):
    """A request that the gateway itself refuses, with the gRPC code ``grpc_code``."""

    def __init__(self, grpc_code: Code, message: str, *, hint: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.grpc_code = grpc_code


def invalid(message: str) -> EtcdError:
    """The error for a request that etcd refuses too, with etcd's ``message``."""
    return EtcdError(Code.INVALID_ARGUMENT, f"etcdserver: {message}")


def unsupported(what: str, hint: str) -> EtcdError:
    """The error for a request that etcd would serve."""
    return EtcdError(Code.UNIMPLEMENTED, f"raftkit does not support {what}", hint=hint)


def failure(
    request: web.Request, error: BaseException, *, caller: Caller = NOBODY, status: int | None = None
) -> web.Response:
    """The response to a failed request. It replaces the native API's function of the same name. The native ``status``
    is ignored, because the gRPC code determines the status."""
    code, message = _translate(error, caller)
    return json_response({"error": message, "message": message, "code": int(code)}, _HTTP_STATUS[code])


def stream_failure(error: BaseException, caller: Caller) -> bytes:
    """The last document of a stream that ends with ``error``."""
    code, message = _translate(error, caller)
    fields: dict[str, Any] = {"grpc_code": int(code), "http_code": _HTTP_STATUS[code], "message": message}
    return msgspec.json.encode({"error": fields}) + b"\n"


def _translate(error: BaseException, caller: Caller) -> tuple[Code, str]:
    """Return the code of ``error``, and a message with the details that ``caller`` may see."""
    info = info_for(caller, error)
    own_words = info.message if info.hint is None else f"{info.message}; {info.hint}"
    if isinstance(error, EtcdError):
        return error.grpc_code, own_words
    if info.reason in _INVALID_COMMANDS:
        return Code.INVALID_ARGUMENT, f"etcdserver: {_INVALID_COMMANDS[info.reason]}"
    for kind, code, message in _TRANSLATIONS:
        if isinstance(error, kind):
            return code, message or own_words
    if isinstance(error, errors.Overloaded):
        own_words = f"too many requests: {own_words}"
    # Clients ask another node after UNAVAILABLE, and do not assume that the request had no effect.
    if info.retryable or isinstance(error, errors.Fatal) or node_status_of(error) > 500:
        return Code.UNAVAILABLE, own_words
    return Code.INTERNAL if node_status_of(error) == 500 else Code.FAILED_PRECONDITION, own_words
