"""Answers the keep-alives of leases in a ``reads`` frame, and the questions for their remaining time."""

import asyncio
from typing import Any

import msgspec

from raftkit_core.services.classes.short_queries import NeedsRead
from raftkit_core.types.decoding import DECODE_ERRORS
from raftkit_core.types.keys import LeaseStatus
from raftkit_http.api.middleware import Call
from raftkit_http.protocol.pages import LeaseQuestion, LeaseRenewal
from raftkit_http.routes import rights
from raftkit_http.routes.framed_pages import Pages
from raftkit_http.routes.records import renew_lease

LEASE_SECONDS = 0.1
"""A call is declined if it takes longer, as when it waits for the log. It may be repeated, and must not delay the
keep-alives of shorter leases."""

_decode = msgspec.msgpack.Decoder(LeaseRenewal | LeaseQuestion).decode


class LeaseCalls:
    """The calls of one frame. Each asks the leader, whatever the frame's consistency."""

    at_once = 128

    def __init__(self, call: Call) -> None:
        self._call = call
        self.now = call.now

    async def answer(self, body: bytes) -> LeaseStatus:
        """Raises: NeedsRead, also for an invalid call, which its HTTP request explains; as that request."""
        call = self._call
        try:
            asked = _decode(body)
        except DECODE_ERRORS:
            raise NeedsRead from None
        try:
            async with asyncio.timeout(LEASE_SECONDS):
                if isinstance(asked, LeaseQuestion):
                    return await rights.visible_lease(call, asked.id, keys=False)
                call.caller.require("write")
                return await renew_lease(call, asked.id)
        except TimeoutError:
            raise NeedsRead from None

    def fields_of(self, result: LeaseStatus) -> dict[str, Any]:
        return Pages.fields_of(result)
