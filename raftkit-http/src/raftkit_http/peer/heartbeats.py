"""Combines the heartbeats of all Raft groups that two processes share, so that idle groups cost few system calls.

Each group has its own control connection, on which the nodes have identified themselves. The accepting node gives each
such connection a random *ticket*. One frame on any of the connections may then carry whole heartbeats for the others,
each with its ticket, and the receiver treats them as if they had come on those connections. A heartbeat that gets no
response this way is sent again alone, so combining never changes an outcome.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from raftkit_core.errors import RaftError
from raftkit_core.network.calls import CallLane
from raftkit_core.network.reply import Reply
from raftkit_core.network.serving import ServedConnection
from raftkit_core.network.wire import Kind, encode_request
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.messages import AppendEntriesResponse, HeartbeatRequest

TICKET_HEADER = "Raftkit-Ticket"
COMBINED_BYTES_MAX = 3500
"""Maximum size of combined heartbeats. They and their responses must fit into a frame of the control channel."""


class _Heartbeat(msgspec.Struct, frozen=True):
    lane: CallLane
    ticket: str
    request: HeartbeatRequest
    timeout: float
    reply: Reply[AppendEntriesResponse]


class HeartbeatCombiner:
    """Gathers the heartbeats for one peer until the next iteration of the event loop."""

    def __init__(self) -> None:
        self._gathered: dict[str, list[_Heartbeat]] = {}
        self._turn = 0

    def send(self, peer: str, lane: CallLane, ticket: str, request: HeartbeatRequest, timeout: float) -> Reply[Any]:
        if not self._gathered:
            asyncio.get_running_loop().call_soon(self._flush)
        heartbeat = _Heartbeat(lane, ticket, request, timeout, Reply())
        self._gathered.setdefault(peer, []).append(heartbeat)
        return heartbeat.reply

    def _flush(self) -> None:
        gathered, self._gathered = self._gathered, {}
        self._turn += 1
        for heartbeats in gathered.values():
            self._send_together([each for each in heartbeats if not each.reply.done()])

    def _send_together(self, heartbeats: list[_Heartbeat]) -> None:
        if len(heartbeats) <= 1:
            for each in heartbeats:
                _send_alone(each, each.timeout)
            return
        body = encode_request(Kind.HEARTBEATS, [(each.ticket, each.request) for each in heartbeats])
        if len(body) > COMBINED_BYTES_MAX:
            self._send_together(heartbeats[::2])
            self._send_together(heartbeats[1::2])
            return
        # The connections take turns, so that none is idle for long, and a dead one delays only a few rounds.
        lane = heartbeats[self._turn % len(heartbeats)].lane
        timeout = min(each.timeout for each in heartbeats) / 2
        lane.call(Kind.HEARTBEATS, body, timeout).then(_responded, heartbeats)


def _responded(reply: Reply[list[AppendEntriesResponse | None]], heartbeats: list[_Heartbeat]) -> None:
    responses = reply.outcome if reply.answered and len(reply.outcome) == len(heartbeats) else [None] * len(heartbeats)
    for each, response in zip(heartbeats, responses, strict=True):
        if response is not None:
            each.reply.seconds = reply.seconds
            each.reply.set_result(response)
        elif not each.reply.done():
            _send_alone(each, each.timeout / 2)


def _send_alone(heartbeat: _Heartbeat, timeout: float) -> None:
    heartbeat.lane.call(Kind.HEARTBEAT, encode_request(Kind.HEARTBEAT, heartbeat.request), timeout).then(
        _pass_on, heartbeat.reply
    )


def _pass_on(source: Reply[Any], target: Reply[Any]) -> None:
    target.seconds = source.seconds
    (target.set_exception if source.failed else target.set_result)(source.outcome)


def receive_heartbeats(
    find: Callable[[str], ServedConnection | None],
    heartbeats: Sequence[tuple[str, HeartbeatRequest]],
    sender: PeerIdentity,
) -> Reply[list[AppendEntriesResponse | None]]:
    """Give each heartbeat to the connection that has its ticket. The response is None for a group that cannot respond
    at once, so that its slow disk delays no other group."""
    replies: list[object] = []
    for ticket, request in heartbeats:
        served = find(ticket)
        is_its_own = served is not None and served.peer is not None and served.peer.node_id == sender.node_id
        try:
            replies.append(served.heartbeat(request) if served is not None and is_its_own else None)
        except RaftError:
            replies.append(None)
    combined: Reply[list[AppendEntriesResponse | None]] = Reply()
    asyncio.get_running_loop().call_soon(
        lambda: combined.set_result(
            [each.outcome if isinstance(each, Reply) and each.answered else None for each in replies]
        )
    )
    return combined
