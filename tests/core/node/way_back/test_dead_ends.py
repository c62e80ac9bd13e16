"""States of a shipped program from which its customer needs no expert."""

import asyncio

import pytest

from core.node.way_back.sites import THREE, Notes

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.mark.parametrize(
    ("running", "listed", "may_stop"), [("n1", "n1", True), ("n1 n2", "n1 n2", True), ("n1 n2", THREE, False)]
)
async def test_a_node_waits_with_its_restart_only_for_a_spare_that_is_listed(site, running, listed, may_stop):
    await site.with_backup("n1")
    await site.start(running, listed)
    await asyncio.sleep(10)
    assert bool(await site.running["n1"].admin.health(can_stop="n1")) is may_stop
    if "n2" in running:
        assert not await site.running["n2"].admin.health(can_stop="n1")


async def test_a_successor_is_admitted_by_its_own_list_only_in_place_of_a_silent_voter(site):
    await site.with_backup()
    await site.start(THREE)
    successor = await site.start("n4", "n1 n2 n4")
    await asyncio.sleep(15)
    assert "replaces n3 only once that was silent" in successor.joining
    await site.lose("n3")
    await asyncio.sleep(25)
    assert await Notes(successor).get("a") == "new"
    assert [member.id for member in (await successor.status()).members if member.voter] == ["n1", "n2", "n4"]


async def test_the_survivor_says_that_no_majority_has_the_data(site):
    await site.with_backup()
    await site.lose("n1 n2")
    survivor = await site.start(THREE)
    await asyncio.sleep(10)
    message = (await survivor.admin.health()).message
    assert "n1 lost its store; n2 lost its store; no majority has the data" in message


async def test_stopped_machines_are_not_said_to_have_lost_their_data(site):
    await site.with_backup()
    survivor = await site.start("n3")
    await asyncio.sleep(5)
    health = await survivor.admin.health()
    assert health.state == "no quorum"
    assert "recover" not in health.message
