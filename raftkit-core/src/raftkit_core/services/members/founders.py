"""Watches the nodes of ``initial_cluster`` while they are not members."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from raftkit_core.errors import AccessDenied, ConfigError, RaftError, RPCError
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.network.shared import address_of
from raftkit_core.requests.peer_rpc import PeerService
from raftkit_core.runtime.leader_contact import FOUNDERS_HINT
from raftkit_core.runtime.other_clusters import OtherClusters
from raftkit_core.runtime.views import PeersView
from raftkit_core.types.autopilot import Announcement, AnnounceResponse
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import JUMP_MIN
from raftkit_core.types.membership import Node
from raftkit_core.util.passwords import masked

log = logging.getLogger("raftkit.runtime")

FIRST_START_SECONDS = 4.0
FORMER_PEERS_SECONDS = 2.0
SILENT_TRIES = 12
"""A listed node that is not a member and does not answer is probed this often, at doubling intervals: for two hours."""

Probe = Callable[[Sequence[str]], Awaitable[dict[str, AnnounceResponse | RaftError]]]


def address_errors(network: RaftNetworkFactory, founders: Mapping[NodeId, Node]) -> dict[NodeId, ConfigError]:
    """An error for each of ``founders`` whose address ``network`` refuses."""
    errors = {}
    for node_id, node in founders.items():
        setting = f"[bootstrap] initial_cluster.{node_id}"
        try:
            network.validate_address(node.peer)
        except RaftError as error:
            errors[node_id] = ConfigError(f"{setting}: {error.message}", hint=error.hint)
        except Exception as error:  # a plugin may leave the check to a parser
            errors[node_id] = ConfigError(f"{setting}: {type(error).__name__}: {error}")
    return errors


def warn_if_listed_elsewhere(network: RaftNetworkFactory, node_id: NodeId, listed: Node) -> None:
    named, own = network.canonical(listed).peer, (address_of(network) or listed).peer
    if own not in (named, listed.peer):
        log.warning(
            "node %s: the initial cluster names %s for this node, which is reached at %s; unless both lead here,"
            " correct initial_cluster or the network's URL",
            *(node_id, masked(named), masked(own)),
        )


class Founders:
    def __init__(self, core: PeersView, peer: PeerService, probe: Probe) -> None:
        self._core = core
        self._other_clusters = peer.other_clusters
        self._probe = probe

    async def watch_first_start(self, founders: Mapping[NodeId, Node], invalid: Mapping[NodeId, ConfigError]) -> None:
        """Until the cluster exists, say which of its ``founders`` do not answer, or have a wrong address. The
        ``invalid`` addresses have been logged already."""
        contact = self._core.contact
        own = self._core.engine.config.id
        others = {name: node.peer for name, node in founders.items() if name != own and name not in invalid}
        lasting = [error.message for error in invalid.values()]
        in_general = "; ".join(lasting) or f"it waits for the first start of {', '.join(founders)}"
        contact.awaited_founders = in_general
        await asyncio.sleep(FIRST_START_SECONDS)
        while not self._core.engine.effective.nodes:
            outcomes = await self._probe(list(others.values()))
            responses = [each for each in outcomes.values() if isinstance(each, AnnounceResponse)]
            if found := [each for each in responses if each.cluster_id and each.refusal is None]:
                contact.found_member = max(found, key=lambda each: each.leader == each.node_id).node_id
                break
            obstacles = _obstacles(others, outcomes)
            text = "; ".join([*obstacles, *lasting]) or in_general
            if obstacles and text != contact.awaited_founders:
                log.warning("node %s has no cluster yet: %s; %s", own, text, FOUNDERS_HINT)
            contact.awaited_founders = text
            await asyncio.sleep(FIRST_START_SECONDS)
        contact.awaited_founders = None
        if contact.how_to_join is not None:
            await asyncio.sleep(FIRST_START_SECONDS)  # a leader would have called a member by then
        if contact.how_to_join is not None:
            log.warning("node %s belongs to no cluster yet: %s", own, contact.how_to_join)

    async def watch_former_peers(self, peers: Mapping[NodeId, Node]) -> None:
        """In a restored cluster, raise the alarm if one of the configured ``peers`` leads another one. It would if the
        backup was restored on each node. Afterwards, and in any other cluster, see :class:`_Strangers`."""
        engine = self._core.engine
        while engine.state.log.last_index >= JUMP_MIN and (absent := peers.keys() - engine.effective.nodes.keys()):
            outcomes = await self._probe([peers[each].peer for each in sorted(absent)])
            for each in outcomes.values():
                if isinstance(each, AnnounceResponse) and each.leader == each.node_id and each.refusal is None:
                    self._other_clusters.compare(each.node_id, each.cluster, each.cluster_id)
            await asyncio.sleep(FORMER_PEERS_SECONDS)
        while not engine.effective.nodes:  # noqa: ASYNC110 - only a node without a cluster waits here
            await asyncio.sleep(FIRST_START_SECONDS)
        await _Strangers(self._core, self._other_clusters, self._probe, peers).watch()


class _Strangers:
    """Raises the alarm if this node and one of another cluster list each other, as after each has run alone.

    A node probes the listed nodes that are not members until they have answered once, and probes back when one of them
    does. It raises the alarm only if the store that has probed also answers at the listed address. So two such nodes
    keep probing each other, and neither a former member's address nor a copy elsewhere causes an alarm.
    """

    def __init__(self, core: PeersView, alarm: OtherClusters, probe: Probe, listed: Mapping[NodeId, Node]) -> None:
        self._engine = core.engine
        self._now = core.clock.monotonic
        self._alarm = alarm
        self._probe = probe
        self._listed = listed
        self._due = {name: (self._now(), 0) for name in listed if self._is_stranger(name)}
        """When to probe each, and how often it has been silent."""
        self._callers: dict[NodeId, str | None] = {}
        """The store with which each has last probed this node."""
        self._removed: dict[NodeId, str | None] = {}
        """Stores that have been removed from this cluster. Probing them back could go on for ever."""
        self._has_caller = asyncio.Event()
        alarm.on_probe(self._note)

    def _is_stranger(self, name: NodeId) -> bool:
        return name in self._listed and name not in self._engine.effective.nodes

    def _note(self, probe: Announcement) -> None:
        name, store_id = probe.node_id, probe.node.store_id
        if self._is_stranger(name) and probe.last_log_index >= 0 and self._removed.get(name) != store_id:
            self._callers[name] = store_id
            self._due[name] = self._now(), 0
            self._has_caller.set()

    async def watch(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(min(self._due.values())[0] - self._now() if self._due else None):
                    await self._has_caller.wait()
            self._has_caller.clear()
            tries = {name: self._due.pop(name)[1] for name, (at, _) in sorted(self._due.items()) if at <= self._now()}
            addresses = {name: self._listed[name].peer for name in tries if self._is_stranger(name)}
            outcomes = await self._probe(list(addresses.values())) if addresses else {}
            for name, address in addresses.items():
                outcome = outcomes.get(address)
                if isinstance(outcome, AnnounceResponse):
                    self._judge(name, outcome)
                elif not isinstance(outcome, AccessDenied) and tries[name] < SILENT_TRIES:
                    self._due.setdefault(name, (self._now() + FORMER_PEERS_SECONDS * 2 ** tries[name], tries[name] + 1))
            await asyncio.sleep(FORMER_PEERS_SECONDS)

    def _judge(self, name: NodeId, response: AnnounceResponse) -> None:
        store_id = response.node.store_id
        if response.cluster_id == self._alarm.own_cluster_id:
            self._removed[name] = store_id
        elif response.refusal is None and name in self._callers and self._callers.pop(name) == store_id:
            self._alarm.compare(name, response.cluster, response.cluster_id)
            self._due.setdefault(name, (self._now() + 2 * FORMER_PEERS_SECONDS, 0))  # in case its next probe is lost


def _obstacles(addresses: Mapping[NodeId, str], outcomes: Mapping[str, AnnounceResponse | RaftError]) -> list[str]:
    """Why the nodes at ``addresses`` cannot bootstrap a cluster with this one."""
    silent, wrong = [], []
    for name, address in addresses.items():
        outcome = outcomes.get(address)
        place = f"{name} at {address}"
        if isinstance(outcome, RPCError) and outcome.reason in ("certificate", "no_tls"):
            wrong.append(f"{place}: {outcome.message}")
        elif isinstance(outcome, RPCError):
            silent.append(place)
        elif isinstance(outcome, AccessDenied):
            wrong.append(f"{place}: {outcome.message}")
        elif isinstance(outcome, AnnounceResponse) and outcome.refusal is not None:
            wrong.append(f"{place}: {outcome.refusal}")
        elif isinstance(outcome, AnnounceResponse) and outcome.node_id != name:
            wrong.append(f"{place}: {outcome.node_id} answers there")
    return [f"it waits for an answer from {' and '.join(silent)}", *wrong] if silent else wrong
