"""Bootstraps a new cluster from the list of its first members."""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping

import msgspec

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import ConfigError, IdentityError, NotAllowed, OutcomeUnknown, StorageError
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.requests.peer_rpc import PeerService
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.metrics import Wait
from raftkit_core.services.members.changes import MEMBERSHIP_TIMEOUT, after_first_step, checked_node
from raftkit_core.services.members.checks import CoreView
from raftkit_core.types.ids import DEFAULT_GROUP, NodeId, RequestId
from raftkit_core.types.membership import Membership, Node
from raftkit_core.types.messages import HelloResponse
from raftkit_core.util.hosts import is_on_this_machine
from raftkit_core.util.passwords import masked
from raftkit_core.util.timeouts import within

LISTEN_SECONDS_MAX = 2.0
"""A lone ``initialize`` waits until the node has run for an election timeout, but for no longer than this."""


class Bootstrap:
    """Asks the first members for their store ids and levels, saves the cluster's id, and appends the first entry."""

    def __init__(
        self,
        core: CoreView,
        identity: Identity,
        service: PeerService,
        network: RaftNetworkFactory,
        wait: Callable[[float], Wait],
        ask_hello: Callable[[NodeId, Node], Awaitable[HelloResponse]],
    ) -> None:
        self._core = core
        self._id = core.engine.config.id
        self._identity = identity
        self._service = service
        self._network = network
        self._wait = wait
        self._ask_hello = ask_hello
        self._called_by = core.clock.monotonic() + min(core.engine.config.election_timeout_max, LISTEN_SECONDS_MAX)
        """By then, a running cluster that lists this node has called it."""

    async def initialize(self, members: Mapping[NodeId, Node] | Iterable[NodeId]) -> None:
        """See ``Raft.initialize``."""
        self._core.check_running()
        nodes = dict(members) if isinstance(members, Mapping) else {self._id: self._network.advertised()}
        if not isinstance(members, Mapping) and set(members) != {self._id}:
            raise ConfigError("initialize needs the address of every other member", hint="pass {id: Node(address)}")
        await self._core.external(lambda engine, now: self._check_pristine(engine))
        if nodes.keys() == {self._id}:
            await self._listen(checked_node(nodes[self._id]))
        self._service.check_may_begin()
        bound, responses = await self._bind_members(nodes)
        try:
            membership = Membership.of([tuple(bound)], bound)
        except ValueError as error:
            raise ConfigError(str(error)) from error
        levels = self._service.levels.to_begin_at([response.levels for response in responses.values()])
        cluster_id = new_cluster_id(self._core.config.cluster, membership, levels)
        for node_id, response in responses.items():
            if response.cluster_id not in (None, cluster_id):
                raise NotAllowed(
                    f"{node_id} belongs to cluster {response.cluster_id} already", hint="look at it: raftkit status"
                )
        if self._id in bound:
            try:
                adopting = self._identity.adopt_cluster(cluster_id)
                await within(adopting, MEMBERSHIP_TIMEOUT, "saving the identity")
            except TimeoutError:
                raise OutcomeUnknown(
                    f"the storage did not save the identity of {self._id} within {MEMBERSHIP_TIMEOUT:g} s",
                    hint="look at the disk, restart the node, and initialize again",
                ) from None
            except IdentityError as error:
                raise NotAllowed(error.message, hint=error.hint) from error
            except StorageError as error:
                self._core.fail(error)
                raise
            await self._claim(bound)
        try:
            await self._core.ask(MEMBERSHIP_TIMEOUT, self._core.event(self._begin_cluster), membership, levels)
        except NotAllowed:
            # Ignore the error if another member was quicker with the same list: it has created the same cluster.
            if self._identity.current.cluster_id != cluster_id:
                raise
        with after_first_step():
            waiting = self._wait(MEMBERSHIP_TIMEOUT)
            await waiting.metrics(lambda m: m.flushed is not None, "the first entry to be durable")

    async def _claim(self, members: Mapping[NodeId, Node]) -> None:
        """Let every member take the cluster's id. Each takes only one, so lists that overlap never both succeed."""
        self._service.first_members = members
        try:
            await asyncio.gather(*(self._ask_hello(name, node) for name, node in members.items() if name != self._id))
        except IdentityError as error:
            raise NotAllowed(error.message, hint="stop all, empty their folders, and give them one list") from error

    async def _listen(self, own: Node) -> None:
        """A lone node asks nobody, so only a call of its former cluster can show that it has lost its data. Tests and
        programs with many groups do not wait for that."""
        left = self._called_by - self._core.clock.monotonic()
        if left > 0 and self._service.group == DEFAULT_GROUP and not is_on_this_machine(own.peer):
            await asyncio.sleep(left)
            self._core.check_running()

    def _begin_cluster(
        self, engine: Engine, membership: Membership, levels: dict[str, int], request_id: RequestId, now: float
    ) -> None:
        begun = engine.handle_initialize(membership, now, levels)
        self._core.waiting.respond(request_id, begun)

    def _check_pristine(self, engine: Engine) -> None:
        if not engine.state.is_pristine:
            raise NotAllowed(
                f"{self._id} is initialized already: last log {engine.state.log.last}, vote {engine.state.vote}",
                hint="look at it: raftkit status",
            )

    async def _bind_members(
        self, nodes: Mapping[NodeId, Node]
    ) -> tuple[dict[NodeId, Node], dict[NodeId, HelloResponse]]:
        """Ask every other member for the id of its storage. Returns ``nodes`` with those ids filled in, and the
        members' responses."""
        nodes = {node_id: self._network.canonical(checked_node(nodes[node_id])) for node_id in sorted(nodes)}
        others = [node_id for node_id in nodes if node_id != self._id]
        for node_id in others:
            self._network.validate_address(nodes[node_id].peer)
        _check_reach(node.peer for node in nodes.values())
        hellos = await asyncio.gather(*(self._ask_hello(node_id, nodes[node_id]) for node_id in others))
        responses = dict(zip(others, hellos, strict=True))
        store_ids = {node_id: response.store_id for node_id, response in responses.items()}
        store_ids[self._id] = self._identity.current.store_id
        bound = {
            node_id: Node(node.peer, node.client, store_ids[node_id], node.tags) for node_id, node in nodes.items()
        }
        return bound, responses


def _check_reach(addresses: Iterable[str]) -> None:
    """Raises: ConfigError, because a member on another host would only call itself at a loopback address."""
    kinds = {is_on_this_machine(each): masked(each) for each in addresses if not each.startswith("memory:")}
    if len(kinds) > 1:
        raise ConfigError(
            f"the members mix loopback and other addresses: from another host, {kinds[True]} does not lead to its node",
            hint=f"name every member by an address that the others reach, as {kinds[False]} is; or all by loopback",
        )


def new_cluster_id(cluster: str, membership: Membership, levels: Mapping[str, int] | None = None) -> str:
    """Compute the cluster id: the first 128 bits of the SHA-256 of the cluster name and the whole content of log entry
    0. Nodes that would write different first entries thus get different cluster ids."""
    canonical = msgspec.msgpack.encode([cluster, membership, *([levels] if levels else [])], order="deterministic")
    return hashlib.sha256(canonical).hexdigest()[:32]
