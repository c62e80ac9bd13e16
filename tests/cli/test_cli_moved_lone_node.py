"""A lone node that has moved gets further voters by the hint of the refusal."""

import pytest
from in_folders import FAST
from on_ports import command

from raftkit_core import Config, Node, open_raft
from raftkit_core.testing.ports import free_urls

pytestmark = [pytest.mark.slow, pytest.mark.real_io]


async def test_the_refusal_says_that_the_learner_stays_and_its_hint_works(raftkit, tmp_path):
    old, new, other = free_urls(3)

    def node(node_id, url, **options):
        return open_raft(node_id, network=url, data_dir=tmp_path / node_id, config=Config(**FAST), **options)

    async with node("n1", old, initial_cluster={"n1": Node(old)}) as first:
        await first.wait(30).any_leader()
    async with node("n1", new) as first, node("n2", other):
        await first.wait(30).any_leader()
        add = "member", "add", "n2", other, "--voter"
        hint = (await command(raftkit, *add, at=new, code=8))["hint"]
        assert hint.startswith("n2 was added as a learner; ")
        await command(raftkit, *hint.rpartition("raftkit ")[2].split(), at=new)
        await command(raftkit, *add, at=new)
        assert set(first.metrics().value.membership.membership.voter_ids) == {"n1", "n2"}
