"""Opens and measures the connections between members. Followers do not talk to each other until one must lead."""

import asyncio
from collections.abc import Collection
from contextlib import suppress

import msgspec

from raftkit_core.admin.status import PeerLink
from raftkit_core.errors import RaftError
from raftkit_core.network.interface import RaftNetwork
from raftkit_core.requests.forward_window import PROBE
from raftkit_core.requests.host import ServiceHost
from raftkit_core.runtime.views import PeersView
from raftkit_core.types.ids import NodeId
from raftkit_core.types.messages import ForwardRequest
from raftkit_core.util.timeouts import within

ROUND_TRIP_SHARE = 0.6
"""Elections work while a round trip takes at most this share of the shortest election timeout, and of the lease."""
LONG_LINK_SECONDS = 0.01
"""Below this round trip, new connections do not delay a transfer noticeably."""
PREPARING_ROUND_TRIPS = 12
"""A connection takes five, between followers that may be twice as far from each other as from the leader."""


class MeasureLinks(msgspec.Struct, frozen=True, array_like=True, tag="measure_links"):
    """Ask any member to connect to ``targets``, and to keep those connections."""

    targets: list[NodeId]


class Links:
    def __init__(self, host: ServiceHost, core: PeersView) -> None:
        self._host = host
        self._core = core
        config = core.config
        self._limit_ms = int(ROUND_TRIP_SHARE * min(config.election_timeout_min_ms, config.leader_lease_ms))
        host.handle(MeasureLinks, self._measure, list[PeerLink])

    async def measure_all(self, timeout: float) -> list[PeerLink]:
        voters = sorted(self._core.engine.effective.voter_ids)
        deadline = self._host.now() + timeout

        async def ask(voter: NodeId) -> list[PeerLink]:
            if voter != self._host.node_id and await self._round_trip_ms(voter, timeout / 2) is None:
                return []
            return await self._ask(voter, voters, deadline - self._host.now())

        return [link for links in await asyncio.gather(*map(ask, voters)) for link in links]

    async def prepare_transfer(self, to: NodeId | None, timeout: float) -> None:
        """Over long links, let the possible successors and the other members connect while writes still flow."""
        engine = self._core.engine
        members = self._core.in_contact() if engine.is_leader and to != self._host.node_id else []
        longest = max(map(self._core.peers.round_trip, members), default=0.0)
        if longest >= LONG_LINK_SECONDS:
            successors = [each for each in members if to in (each, None) and engine.effective.is_voter(each)]
            seconds = min(timeout, PREPARING_ROUND_TRIPS * longest)
            await asyncio.gather(
                *(self._ask(each, members if each in successors else successors, seconds) for each in members)
            )

    async def _ask(self, node: NodeId, targets: Collection[NodeId], timeout: float) -> list[PeerLink]:
        with suppress(RaftError):
            links: list[PeerLink] = await self._host.ask(node, MeasureLinks(list(targets)), timeout)
            return links
        return []

    async def _measure(self, operation: MeasureLinks, timeout: float) -> list[PeerLink]:
        own = self._host.node_id
        targets = [each for each in self._core.engine.effective.nodes if each != own and each in operation.targets]
        times = await asyncio.gather(*(self._round_trip_ms(each, timeout * 0.85) for each in targets))
        return [
            PeerLink(source=own, target=target, round_trip_ms=time_ms, limit_ms=self._limit_ms)
            for target, time_ms in zip(targets, times, strict=True)
        ]

    async def _round_trip_ms(self, target: NodeId, timeout: float) -> int | None:
        with suppress(Exception):  # a transport may raise anything
            client = self._core.peers.get(target, self._core.engine.effective.nodes[target])
            # Entries and writes may have a connection of their own, which the probe opens.
            opening = within(client.forward(ForwardRequest(PROBE, b"", 1000), timeout), timeout, "a probe")
            timing = within(self._time_hello(client, timeout), timeout, "a hello")
            time_ms, _ = await asyncio.gather(timing, opening, return_exceptions=True)
            return time_ms if isinstance(time_ms, int) else None
        return None

    async def _time_hello(self, client: RaftNetwork, timeout: float) -> int:
        # A call that times out drops its connection, so the caller gives up first.
        await client.hello(timeout + self._core.engine.config.election_timeout_max)
        began = self._host.now()
        await client.hello(timeout + self._core.engine.config.election_timeout_max)
        return int((self._host.now() - began) * 1000)
