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
NEW_EACH_TIME = [
    pytest.param(lambda hub: lambda context: transport(hub, context), id="closure"),
    pytest.param(lambda hub: partial(transport, hub), id="partial"),
]
SAME_EACH_TIME = [pytest.param(REUSED.get, id="reused"), pytest.param(lambda hub: SITES[hub].transport, id="method")]


async def open_group(stack, group, network):
    raft = await open_raft("n1", group=group, storage="memory:", network=network, config=Config(cluster=group))
    stack.push_async_callback(raft.shutdown)


def groups_at(hub):
    return sorted(MemoryHub.named(hub).serving["n1"].services)


@pytest.mark.parametrize("factory_of", SAME_EACH_TIME)
async def test_groups_with_one_factory_share_a_transport(factory_of):
    async with AsyncExitStack() as stack:
        for group, network in [(group, factory_of("one")) for group in "abc"]:
            await open_group(stack, group, network)
        assert groups_at("one") == ["a", "b", "c"]


@pytest.mark.parametrize("factory_of", NEW_EACH_TIME)
async def test_another_factory_for_the_same_address_is_refused_with_the_cause(factory_of):
    async with AsyncExitStack() as stack:
        await open_group(stack, "a", factory_of("one"))
        with pytest.raises(AddressInUse, match="another transport of this process") as refusal:
            await open_group(stack, "b", factory_of("one"))
        assert "make the factory once" in refusal.value.hint
        assert groups_at("one") == ["a"]


async def test_an_address_that_no_other_node_has_is_not_blamed_on_a_factory():
    class Taken(MemoryNetworkFactory):
        async def serve(self, group, service):
            raise AddressInUse("the port is in use")

    async with AsyncExitStack() as stack:
        await open_group(stack, "a", REUSED["one"])
        with pytest.raises(AddressInUse, match=r"^the port is in use\n"):
            await open_group(stack, "b", Taken("two", "n1"))


class Topic(MemoryNetworkFactory):
    """As on a message broker, an address is only the node's id."""

    def advertised(self):
        return Node(self.node_id)


def topic_of_group(context):
    return Topic(context.group, context.node_id)


async def test_factories_from_one_line_share_nothing():
    async with AsyncExitStack() as stack:
        for group in SITES:
            await open_group(stack, group, lambda context: topic_of_group(context))
        assert (groups_at("one"), groups_at("two")) == (["one"], ["two"])
