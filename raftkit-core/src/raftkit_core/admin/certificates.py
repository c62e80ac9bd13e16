"""Certificates: which node one belongs to, why one was refused, and whether peers will accept our own."""

import ssl
from collections.abc import Mapping
from typing import Any

import msgspec

from raftkit_core.types.ids import NodeId

NODE_URI = "raftkit:node:"
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")

NOT_TRUSTED = "its certificate is not trusted"
EXPIRED = "its certificate has expired"
NOT_YET_VALID = "its certificate is not valid yet, or a clock is wrong"
WRONG_NAME = "its certificate does not name the host that was called"
WRONG_PURPOSE = "its certificate is not for servers"
_REASONS = {9: NOT_YET_VALID, 10: EXPIRED, 26: WRONG_PURPOSE, 62: WRONG_NAME, 64: WRONG_NAME}
"""Reasons by OpenSSL's ``X509_V_ERR_…`` code. Every other code means that no trusted CA has signed the certificate."""
HANDSHAKE_ROUNDS_MAX = 16
"""Maximum number of round trips in the in-memory handshake. TLS 1.3 needs three."""


def certified_ids(certificate: Mapping[str, Any] | None) -> frozenset[NodeId]:
    """Return the node ids in a verified certificate (``getpeercert()``): those in its ``raftkit:node:ID`` URIs or, if
    it has none, its DNS names other than ``localhost``."""
    names: tuple[tuple[str, str], ...] = () if not certificate else certificate.get("subjectAltName", ())
    return uri_ids(certificate) or frozenset(name for kind, name in names if kind == "DNS" and name != "localhost")


def uri_ids(certificate: Mapping[str, Any] | None) -> frozenset[NodeId]:
    """Return the node ids in the ``raftkit:node:ID`` URIs of a verified certificate."""
    names: tuple[tuple[str, str], ...] = () if not certificate else certificate.get("subjectAltName", ())
    return frozenset(name.removeprefix(NODE_URI) for kind, name in names if kind == "URI" and name.startswith(NODE_URI))


def why_refused(error: BaseException | None) -> str:
    """Return why a certificate was refused with ``error``, as one of the phrases above."""
    return _REASONS.get(getattr(error, "verify_code", 0), NOT_TRUSTED)


class OwnCertificate(msgspec.Struct, frozen=True):
    """This node's certificate as peers with the same CA see it. ``problems`` lists why they would refuse it."""

    ids: frozenset[NodeId] = frozenset()
    valid_from: float = 0.0
    valid_until: float = 0.0
    problems: tuple[str, ...] = ()
    is_early: bool = False
    """Whether it, or one of its CAs, was not valid yet."""


def examine(calling: ssl.SSLContext, called: ssl.SSLContext, *hosts: str) -> OwnCertificate:
    """Find out whether peers will accept this node's certificate, by TLS handshakes of the node with itself in memory.

    ``calling`` is the node's client context and ``called`` its server context. Both are modified, so they must not be
    used for anything else. ``hosts`` are the addresses at which peers connect.
    """
    calling.check_hostname = False
    called.verify_mode = ssl.CERT_NONE
    try:
        certificate = _handshake(calling, called)
    except ssl.SSLError as error:
        return OwnCertificate(problems=(_of_own(error),), is_early=why_refused(error) == NOT_YET_VALID)
    problems = []
    called.verify_mode = ssl.CERT_REQUIRED
    try:
        _handshake(calling, called)
    except ssl.SSLError as error:
        problems.append(_of_own(error))
    called.verify_mode = ssl.CERT_NONE
    calling.check_hostname = True
    for host in hosts:
        try:
            _handshake(calling, called, host.rstrip("."))  # as a connection does
        except ssl.SSLError, ValueError:  # ValueError: ``host`` is not a valid host name
            problems.append(f"it does not name {host}, where they call this node")
    valid_from, valid_until = (ssl.cert_time_to_seconds(certificate[name]) for name in ("notBefore", "notAfter"))
    return OwnCertificate(certified_ids(certificate), valid_from, valid_until, tuple(problems))


def _of_own(error: ssl.SSLError) -> str:
    reason = why_refused(error)
    if reason == WRONG_PURPOSE:
        return "members call each other, so its extendedKeyUsage needs both serverAuth and clientAuth"
    if reason == NOT_TRUSTED:
        return f"the CA file does not trust it ({getattr(error, 'verify_message', None) or error.reason or error})"
    return reason.replace("its certificate", "it")


def _handshake(calling: ssl.SSLContext, called: ssl.SSLContext, host: str | None = None) -> Mapping[str, Any]:
    """Return the certificate that the client side sees. Raises: ssl.SSLError."""
    to_server, to_caller = ssl.MemoryBIO(), ssl.MemoryBIO()
    caller = calling.wrap_bio(to_caller, to_server, server_hostname=host)
    server = called.wrap_bio(to_server, to_caller, server_side=True)
    for _ in range(HANDSHAKE_ROUNDS_MAX):
        if _step(caller) & _step(server):
            return caller.getpeercert() or {}
    raise ssl.SSLError("the handshake does not end")


def _step(end: ssl.SSLObject) -> bool:
    """Do one step of a handshake. Returns whether this side has finished. Raises: ssl.SSLError."""
    try:
        end.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True


__all__ = ["certified_ids", "uri_ids"]
