"""Nodes that have all moved find each other by ``initial_cluster``. Outdated ones and copied stores change nothing."""

import asyncio
import copy
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random
from typing import Any

import pytest

from raftkit_core import Node, hookimpl, open_raft
from raftkit_core.errors import ChangeMembershipError, StoreInUse
from raftkit_core.network.memory import MemoryHub, MemoryNetworkFactory
from raftkit_core.node.raft import Raft
from raftkit_core.requests import moved_cluster
from raftkit_core.services.members import checks as member_checks
from raftkit_core.storage.memory import MemoryDisk, MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.testing.virtual_time import VirtualClock
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.membership import SetNodes
from raftkit_core.types.metrics import RaftMetrics, ServerState
from raftkit_core.types.operations import ChangeMembership

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

ALL = ("n1", "n2", "n3")


class Places:
    """Nodes on disks that outlive them, at addresses such as ``memory:places/n1-old``."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.hub = MemoryHub.named("places")
        self.disks = {node_id: MemoryDisk(node_id) for node_id in ALL}
        self._stack = stack
        self._stops: dict[str, AsyncExitStack] = {}

    @hookimpl
    def raftkit_register_storage(self, registry: Any) -> None:
        registry.add(
            "disk",
            lambda url, context: MemoryLogStorage(self.disks[url.path]),
            snapshots=lambda url, context: MemorySnapshotStorage(self.disks[url.path]),
        )

    @hookimpl
    def raftkit_register_network(self, registry: Any) -> None:
        registry.add("place", lambda url, context: Listener("places", url.path))

    async def start(
        self, place: str, *, disk: str | None = None, given: str | None = None, alone: bool = False
    ) -> Raft:
        """Start the node of ``disk`` at the address ``place``, which begins with its id. ``given`` selects the
        addresses in ``initial_cluster``: ``old`` or ``new``."""
        node_id = place.partition("-")[0]
        stop = self._stops[place] = await self._stack.enter_async_context(AsyncExitStack())
        raft: Raft = await open_raft(  # not `async with`: that block would be cancelled when the node stops
            node_id,
            storage=f"disk:{disk or node_id}",
            network=f"place:{place}",
            entropy=Random(place),
            initial_cluster=members(given, [node_id] if alone else ALL) if given else None,
            plugins=[self],
            clock=VirtualClock(),
        )
        stop.push_async_callback(raft.shutdown)
        return raft

    async def stop(self, *places: str) -> None:
        for place in places:
            await self._stops.pop(place).aclose()

    def copy_disks(self, node_ids: Iterable[str] = ALL) -> None:
        """Copy the disks as they are now to ``n1-copy`` and so on."""
        for node_id in node_ids:
            image = copy.copy(self.disks[node_id])
            image.entries = copy.deepcopy(image.entries)
            image.crash()
            self.disks[f"{node_id}-copy"] = image


class Listener(MemoryNetworkFactory):
    """A network that has a separate address for clients."""

    def advertised(self) -> Node:
        return Node(f"memory:places/{self.node_id}", client=f"clients:{self.node_id}")


def members(where: str, node_ids: Iterable[str] = ALL) -> dict[str, Node]:
    return {node_id: Node(f"memory:places/{node_id}-{where}") for node_id in node_ids}


def addresses(raft: Raft) -> set[str]:
    """The members' addresses in the committed membership, without the ids."""
    nodes = raft.metrics().value.committed_membership.membership.nodes
    return {node.peer.partition("-")[2] for node in nodes.values()}


@asynccontextmanager
async def stopped_cluster() -> AsyncIterator[Places]:
    """Three nodes that served at their old addresses, and are off."""
    async with AsyncExitStack() as stack:
        places = Places(stack)
        rafts = [await places.start(f"{node_id}-old", given="old") for node_id in ALL]
        await rafts[1].wait(20).any_leader()
        done = await rafts[1].write(Put("k", b"v"))
        for raft in rafts:
            await raft.wait(5).applied_index_at_least(done.log_id.index)
        await places.stop(*(f"{node_id}-old" for node_id in ALL))
        yield places


async def test_one_node_that_is_told_the_new_addresses_is_enough() -> None:
    """The other nodes may run an older release, or may have been started without the new addresses."""
    async with stopped_cluster() as places:
        first = await places.start("n1-new", given="new")
        await asyncio.sleep(6)
        assert addresses(first) == {"old"}, "one node alone proves nothing"
        second = await places.start("n2-new")
        await second.wait(10).current_leader("n1")
        assert (await second.read(Get("k"))).value == b"v"
        third = await places.start("n3-new")
        for raft in (first, second, third):
            await raft.wait(10).metrics(lambda m, raft=raft: addresses(raft) == {"new"}, "the addresses in the log")
        await places.stop("n1-new")
        await second.wait(10).metrics(lambda m: m.current_leader in ("n2", "n3"), "another leader")
        await third.write(Put("k", b"w"))


async def test_an_outdated_initial_cluster_does_not_replace_members_by_old_copies_of_them() -> None:
    async with stopped_cluster() as places:
        places.copy_disks()
        rafts = [await places.start(f"{node_id}-new", given="new") for node_id in ALL]
        await rafts[0].wait(10).metrics(lambda m: addresses(rafts[0]) == {"new"}, "the addresses in the log")
        await rafts[0].write(Put("k", b"only at the new place"))
        await places.stop(*(f"{node_id}-new" for node_id in ALL))
        first = await places.start("n1-new", given="old")
        await places.start("n2-old", disk="n2-copy")
        await places.start("n3-old", disk="n3-copy")
        await asyncio.sleep(6)
        assert addresses(first) == {"new"}
        assert first.metrics().value.state is not ServerState.LEADER
        await places.start("n2-new", given="old")
        assert (await first.read(Get("k"), timeout=20)).value == b"only at the new place"


async def test_an_initial_cluster_setting_does_not_make_a_copied_node_trusted() -> None:
    async with stopped_cluster() as places:
        rafts = {node_id: await places.start(f"{node_id}-old", given="old") for node_id in ALL}
        await rafts["n1"].wait(10).any_leader()
        places.copy_disks(["n2"])
        places.hub.isolate("n2-old")
        twin = await places.start("n2-new", disk="n2-copy", given="new")
        await asyncio.sleep(6)
        assert addresses(rafts["n1"]) == addresses(twin) == {"old"}
        places.hub.heal()
        await asyncio.sleep(5)
        stopped = [isinstance(raft.fatal, StoreInUse) for raft in (rafts["n2"], twin)]
        assert sorted(stopped) == [False, True], "one of them goes on: the one that the others followed meanwhile"


async def test_a_cloned_cluster_does_not_begin_beside_a_member_of_the_original() -> None:
    async with stopped_cluster() as places:
        places.copy_disks()
        await places.start("n3-old", given="old")
        with pytest.raises(StoreInUse):
            await places.start("n3-new", disk="n3-copy", given="new")
        clones = [await places.start(f"{n}-new", disk=f"{n}-copy", given="new") for n in ("n1", "n2")]
        await asyncio.sleep(6)
        assert [addresses(raft) for raft in clones] == [{"old"}] * 2


async def test_a_cloned_cluster_that_was_cut_off_and_the_original_never_mix() -> None:
    """The clone of n3 is missing. The cloned cluster must not use the original n3 instead."""
    async with stopped_cluster() as places:
        places.copy_disks()
        rafts = [await places.start(f"{node_id}-old", given="old") for node_id in ALL]
        await rafts[0].wait(10).any_leader()
        await asyncio.sleep(2)
        before = rafts[0].metrics().value
        places.hub.partition({f"{node_id}-old" for node_id in ALL}, {f"{node_id}-new" for node_id in ALL})
        clones = [await places.start(f"{n}-new", disk=f"{n}-copy", given="new") for n in ("n1", "n2")]
        await clones[0].write(Put("k", b"clone"), timeout=20)
        places.hub.heal()
        await asyncio.sleep(6)
        await clones[0].write(Put("k", b"clone"))
        after = rafts[0].metrics().value
        assert (after.current_leader, after.current_term) == (before.current_leader, before.current_term)
        assert (await rafts[2].read(Get("k"))).value == b"v"
        assert [raft.fatal for raft in (*rafts, *clones)] == [None] * 5


@asynccontextmanager
async def lone_node() -> AsyncIterator[Places]:
    """The only node of a cluster, which runs at its old address."""
    async with AsyncExitStack() as stack:
        places = Places(stack)
        raft = await places.start("n1-old", given="old", alone=True)
        await raft.wait(20).any_leader()
        await raft.write(Put("k", b"v"))
        yield places


async def grow(places: Places, first: Raft) -> None:
    second = await places.start("n2-new")
    await first.set_members({"n1": first.metrics().value.membership.membership.nodes["n1"], **members("new", ["n2"])})
    await second.write(Put("k", b"through n2"))


async def test_a_lone_node_records_the_new_address_of_its_initial_cluster() -> None:
    async with lone_node() as places:
        await places.stop("n1-old")
        first = await places.start("n1-new", given="new", alone=True)
        await first.wait(10).metrics(lambda m: addresses(first) == {"new"}, "the address in the log")
        await grow(places, first)


@pytest.mark.parametrize("given", [None, "old", "wrong"])
async def test_a_lone_node_at_an_unrecorded_address_serves_but_gets_no_voter(given: str | None) -> None:
    async with lone_node() as places:
        await places.stop("n1-old")
        first = await places.start("n1-new", given=given, alone=True)
        await asyncio.sleep(100)
        assert ((await first.read(Get("k"))).value, addresses(first)) == (b"v", {"old"})
        with pytest.raises(ChangeMembershipError, match="could not call n1") as refused:
            await grow(places, first)
        assert refused.value.hint.endswith("raftkit member rejoin n1 --url memory:places/n1-new")
        await first.change_membership(SetNodes(members("new", ["n1"])))
        await first.change_membership(["n1", "n2"])


def on_loopback(monkeypatch: pytest.MonkeyPatch, *places: str) -> None:
    for module in (member_checks, moved_cluster):
        monkeypatch.setattr(module, "is_on_this_machine", lambda address: address.endswith(places))


async def listening_on_all_addresses(places: Places, monkeypatch: pytest.MonkeyPatch, given: str) -> Raft:
    """Restart the lone node so that it answers at its old address and at its new one, which it advertises."""
    await places.stop("n1-old")
    raft = await places.start("n1-new", given=given, alone=True)
    hello = raft._core.peers.hello

    def at_either(node_id: str, node: Node, timeout: float) -> Any:
        return hello(node_id, members("new")[node_id] if node_id == "n1" else node, timeout)

    monkeypatch.setattr(raft._core.peers, "hello", at_either)
    await asyncio.sleep(100)
    return raft


async def test_a_lone_node_that_leaves_loopback_records_that_although_it_still_answers_there(monkeypatch) -> None:
    on_loopback(monkeypatch, "n1-old")
    async with lone_node() as places:
        first = await listening_on_all_addresses(places, monkeypatch, "new")
        assert addresses(first) == {"new"}
        await grow(places, first)


async def test_a_lone_node_that_is_still_recorded_on_loopback_gets_no_voter_on_another_host(monkeypatch) -> None:
    on_loopback(monkeypatch, "n1-old")
    async with lone_node() as places:
        first = await listening_on_all_addresses(places, monkeypatch, "old")
        with pytest.raises(ChangeMembershipError, match="could not call n1"):
            await grow(places, first)
        on_loopback(monkeypatch, "n1-old", "n2-new")
        await first.change_membership(["n1", "n2"])


@pytest.mark.parametrize("is_proxy", [False, True])
async def test_an_outdated_initial_cluster_does_not_replace_the_silent_address_of_a_lone_node(is_proxy, monkeypatch):
    """The node advertises its public address, or listens on loopback behind a proxy that is not up yet."""
    async with lone_node() as places:
        await places.stop("n1-old")
        first = await places.start("n1-old")
        await first.wait(20).any_leader()
        await first.change_membership(SetNodes(members("public", ["n1"])))
        await places.stop("n1-old")
        if is_proxy:
            on_loopback(monkeypatch, "n1-old")
        else:
            monkeypatch.setattr(moved_cluster, "address_of", lambda network: members("public")["n1"])
        first = await places.start("n1-old", given="old", alone=True)
        await asyncio.sleep(100)
        assert addresses(first) == {"public"}


async def test_a_member_that_moves_keeps_its_address_for_clients() -> None:
    """The request that moved the member named no client address."""
    async with stopped_cluster() as places:
        rafts = [await places.start(f"{node_id}-old", given="old") for node_id in ALL]

        def is_known(metrics: RaftMetrics) -> bool:
            nodes = metrics.committed_membership.membership.nodes
            return all(node.client == f"clients:{node_id}-old" for node_id, node in nodes.items())

        await rafts[0].wait(20).metrics(is_known, "the addresses for clients")
        done = await rafts[0].call(ChangeMembership(SetNodes({"n2": members("old")["n2"]}), retain=True))
        assert done.membership.nodes["n2"].client is None
        await rafts[0].wait(20).metrics(is_known, "the address for clients again")
