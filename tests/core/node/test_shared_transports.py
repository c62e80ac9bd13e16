"""Which groups of a process share a transport, if ``network`` is a factory."""

from contextlib import AsyncExitStack
from functools import partial

import pytest

from raftkit_core import Config, Node, open_raft
from raftkit_core.errors import AddressInUse
from raftkit_core.network.memory import MemoryHub, MemoryNetworkFactory

pytestmark = pytest.mark.virtual_time


def transport(hub, context):
    return MemoryNetworkFactory(hub, context.node_id)


class Site:
    def __init__(self, hub):
        self.hub = hub

    def transport(self, context):
        return transport(self.hub, context)


SITES = {hub: Site(hub) for hub in ("one", "two")}
REUSED = {hub: partial(transport, hub) for hub in SITES}
each_factory = pytest.mark.parametrize(
    "factory_of",
    [
        pytest.param(REUSED.get, id="reused"),
        pytest.param(lambda hub: lambda context: transport(hub, context), id="closure"),
        pytest.param(lambda hub: lambda context, hub=hub: transport(hub, context), id="default"),
        pytest.param(lambda hub: partial(transport, hub), id="partial"),
        pytest.param(lambda hub: SITES[hub].transport, id="method"),
    ],
)


async def open_group(stack, group, network):
    raft = await open_raft("n1", group=group, storage="memory:", network=network, config=Config(cluster=group))
    stack.push_async_callback(raft.shutdown)


def groups_at(hub):
    return sorted(MemoryHub.named(hub).serving["n1"].services)


@each_factory
async def test_groups_with_equal_factories_share_a_transport(factory_of):
    async with AsyncExitStack() as stack:
        for group, network in [(group, factory_of("one")) for group in "abc"]:
            await open_group(stack, group, network)
        assert groups_at("one") == ["a", "b", "c"]


@each_factory
async def test_a_group_never_gets_the_transport_of_a_factory_that_was_freed(factory_of):
    async with AsyncExitStack() as stack:
        for group, hub in zip("abcdef", ["one", "two"] * 3, strict=True):
            await open_group(stack, group, factory_of(hub))
        assert (groups_at("one"), groups_at("two")) == (["a", "c", "e"], ["b", "d", "f"])


class Topic(MemoryNetworkFactory):
    """As on a message broker, an address is only the node's id."""

    def advertised(self):
        return Node(self.node_id)


def transport_of_group(context):
    return transport(context.group, context)


@pytest.mark.parametrize(
    "new_factory",
    [
        pytest.param(lambda: lambda context: transport_of_group(context), id="different addresses"),
        pytest.param(lambda: lambda context: Topic(context.group, context.node_id), id="by group"),
        pytest.param(lambda: lambda context: Topic(context.cluster, context.node_id), id="by cluster"),
    ],
)
async def test_equal_factories_that_give_different_transports_share_nothing(new_factory):
    async with AsyncExitStack() as stack:
        for group in SITES:
            await open_group(stack, group, new_factory())
        assert (groups_at("one"), groups_at("two")) == (["one"], ["two"])


async def test_another_factory_for_the_same_address_is_refused():
    async with AsyncExitStack() as stack:
        await open_group(stack, "a", REUSED["one"])
        with pytest.raises(AddressInUse):
            await open_group(stack, "b", SITES["one"].transport)
        assert groups_at("one") == ["a"]
