"""Tells a gRPC client, such as etcdctl, that gRPC is not supported.

Such a client cannot read an HTTP/1 error, and would retry until its deadline. So this module speaks just enough HTTP/2
(RFC 9113) to respond to the first call with the gRPC status UNIMPLEMENTED.
"""

import asyncio

HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The first bytes that an HTTP/2 client sends."""

_FRAME_HEAD_BYTES = 9
_HEADERS_FRAME, _SETTINGS, _GOAWAY = 1, 4, 7
_ACK = 1
_END_STREAM_AND_HEADERS = 5
_REFUSAL_HEADERS = {
    b":status": b"200",
    b"content-type": b"application/grpc",
    b"grpc-status": b"12",
    b"grpc-message": b"raftkit does not support gRPC; with --etcd-api it serves etcd's JSON API over HTTP/1.1",
}


class GrpcRefusal(asyncio.Protocol):
    """Takes the place of the HTTP/1 protocol ``replaced`` on a connection that began with ``HTTP2_PREFACE``. The limits
    for the header of a request bound the connection's time and memory."""

    def __init__(self, transport: asyncio.Transport, replaced: asyncio.Protocol) -> None:
        self._transport = transport
        self._replaced = replaced
        self._received = b""
        self._next_frame = len(HTTP2_PREFACE)
        self._has_refused = False
        transport.write(_frame(_SETTINGS, 0, 0) + _frame(_SETTINGS, _ACK, 0))

    def data_received(self, data: bytes) -> None:
        self._received += data
        while not self._has_refused and len(self._received) >= self._next_frame + _FRAME_HEAD_BYTES:
            head = self._received[self._next_frame : self._next_frame + _FRAME_HEAD_BYTES]
            self._next_frame += _FRAME_HEAD_BYTES + int.from_bytes(head[:3])
            if head[3] == _HEADERS_FRAME:
                self._refuse(int.from_bytes(head[5:]))

    def _refuse(self, stream: int) -> None:
        self._has_refused = True
        # Each field is an uncompressed literal (RFC 7541, section 6.2.2), whose lengths must be below 127.
        fields = b"".join(bytes([0, len(name), *name, len(value), *value]) for name, value in _REFUSAL_HEADERS.items())
        no_further_calls = _frame(_GOAWAY, 0, 0, stream.to_bytes(4) + bytes(4))
        self._transport.write(_frame(_HEADERS_FRAME, _END_STREAM_AND_HEADERS, stream, fields) + no_further_calls)

    def connection_lost(self, exc: Exception | None) -> None:
        self._replaced.connection_lost(exc)


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload
