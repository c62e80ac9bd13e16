"""Tokens for etcd's clients. The password of any user name is a raftkit token, which also decides the role."""

import base64

from aiohttp import web

from raftkit_http.api.middleware import Call
from raftkit_http.etcd.failures import Code, EtcdError, invalid
from raftkit_http.etcd.requests import AuthenticateRequest, read_request
from raftkit_http.etcd.responses import header, json_response, message
from raftkit_http.server.access import Unauthenticated, bearer_secret


def secret_of(authorization: str) -> str:
    """Return the token in an ``Authorization`` header; "" if there is none.

    etcd's clients send the token alone. ``Bearer TOKEN`` is the native form. ``Basic`` with the token as the password
    is for clients such as tooz, which cannot log in but read ``.netrc``.
    """
    kind, space, credentials = authorization.strip().partition(" ")
    if not space:
        return kind
    if kind.lower() != "basic":
        return bearer_secret(authorization)
    try:
        return base64.b64decode(credentials.strip(), validate=True).decode().partition(":")[2]
    except ValueError:
        return ""


async def post_authenticate(call: Call) -> web.Response:
    """Check the password, and return it as the token. So the token is valid on every node until it is revoked."""
    request = await read_request(call, AuthenticateRequest)
    access = call.api.access
    if not access.has_tokens:
        raise EtcdError(Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
    try:
        access.check_secret(request.password, call.host, call.now())
    except Unauthenticated:
        raise invalid("authentication failed, invalid user ID or password") from None
    return json_response(message(header=header(call.raft), token=request.password))
