"""What ``/ui`` shows of a cluster in unusual states."""

import asyncio
import re
from contextlib import suppress

import browser
import pytest
from driven_page import driven_page
from in_folders import InFolders
from restoring import Loads
from waiting import eventually

from core.replicated.moody import Account, variant
from raftkit_core import Node
from raftkit_core.testing.ports import free_urls

pytestmark = browser.MARKS


async def cards(page):
    """For each node, the state of its card and then its badges."""
    return await page.run("""
        return Object.fromEntries([...document.querySelectorAll('.member')].map((card) => [
          card.querySelector('h3').innerText,
          [card.dataset.state, ...[...card.querySelectorAll('.badge')].map((each) => each.innerText).filter(Boolean)],
        ]))
    """)


async def led_by_n1(cluster):
    first = cluster.rafts["n1"]
    await first.initialize({"n1": Node(cluster.address("n1"))})
    await first.wait(30).applied_index_at_least(1)
    for node_id in cluster.ids[1:]:
        await first.admin.add_learner(node_id, Node(cluster.address(node_id)))
    done = await first.change_membership(set(cluster.ids))
    for raft in cluster.rafts.values():
        await raft.wait(30).applied_index_at_least(done.log_id.index)
    return first


async def backup_of(cluster, raft):
    await cluster.snapshot(raft)
    source = await raft.get_snapshot()
    (file := cluster.root / "backup").write_bytes(b"".join([chunk async for chunk in source.open(0)]))
    await source.close()
    return file


@pytest.mark.thorough
async def test_a_restore_gets_a_notice_and_its_jump_counts_as_no_entries(tmp_path):
    async def check_numbers():
        shown = " ".join(await page.texts(".figures, .facts, .charts"))
        assert not re.search(r"\d(,\d{3}){2}|\d[MBT]\b", re.sub(r"…[\d,]+", "", shown)), shown

    loads = {node_id: Loads() for node_id in ("n1", "n2", "n3")}
    async with driven_page() as page, InFolders(tmp_path, 3, urls=free_urls(3)) as cluster:
        for node_id, machine in loads.items():
            await cluster.start(node_id, options={"state_machine": machine()})
        leader = await led_by_n1(cluster)
        await page.open(cluster.address("n2") + "/ui")
        await page.advance_until("#health-state", "Healthy")
        await cluster.write(40)
        file = await backup_of(cluster, leader)
        await page.advance(2)
        assert await page.texts("#notices, #shared-digits") == []
        for round_ in ("first", "second"):  # the second jump is far shorter
            for each in loads.values():
                each.begun.clear()
                each.may_load.clear()
            restoring = asyncio.create_task(leader.admin.restore(file))
            try:
                for node_id, each in loads.items():
                    await eventually(each.begun.is_set)
                    await page.advance(2)
                    await page.check_layout(f"restore-{round_}-{node_id}-loads")
                    await check_numbers()
                    if node_id == "n3":
                        await page.advance_until("#f-lag", "a snapshot")
                        assert (await cards(page))["n3"][-1] == "unhealthy"
                    each.may_load.set()
            finally:
                for each in loads.values():
                    each.may_load.set()
                await restoring
            await page.advance_until("#health-state", "Healthy")
            await cluster.write(40)
            await page.advance(1)
            assert (await page.text("#notices")).startswith("The cluster was restored from a backup or recovered")
            assert int((await page.text("#f-rate")).replace(",", "")) > 0
            await check_numbers()
            await page.check_layout(f"restore-{round_}-done")
            leader = await cluster.leader()
            start = re.search(r"[\d,]{2,}", await page.text("#shared-digits"))[0]
            assert (await page.text("#f-commit")).replace("…", f"{start},") == f"{(await leader.status()).committed:,}"
        await page.skip(2 * 3600)
        await page.advance(1)
        assert await page.texts("#notices") == []


@pytest.mark.thorough
async def test_a_split_brain_shows_on_both_sides(tmp_path):
    async with driven_page() as page, InFolders(tmp_path, 3, urls=free_urls(3)) as cluster:
        # The second cluster begins first, because a running leader could tell an empty n3 to rejoin.
        await (await cluster.start("n3")).initialize({"n3": Node(cluster.address("n3"))})
        await cluster.stop("n3")
        cluster.folder("n3").rename(tmp_path / "second")
        await cluster.start_all()
        await led_by_n1(cluster)
        await cluster.stop("n3")
        await cluster.write(20)
        cluster.folder("n3").rename(tmp_path / "lost")
        (tmp_path / "second").rename(cluster.folder("n3"))
        await cluster.start("n3")
        for node_id, badge, lag in (("n1", "other cluster", "n3: ≥ 2"), ("n3", "answers", "n3 (leader)")):
            await page.open(cluster.address(node_id) + "/ui")
            await page.advance_until("#health-state", "Split brain")
            await page.check_layout(f"split-{node_id}")
            assert await page.title() == "\u26a0 Split brain · default · raftkit"
            assert (await cards(page))["n3"][-1] == badge
            assert "does not answer" not in await page.text("#health-words")
            assert (await page.texts("#lag-legend li"))[-1].startswith(lag)


@pytest.mark.thorough
async def test_a_diverged_node_is_marked(tmp_path):
    async with driven_page() as page, InFolders(tmp_path, 3, urls=free_urls(3)) as cluster:
        for node_id in cluster.ids:
            await cluster.start(node_id, options={"state_machine": variant(fee=1) if node_id == "n3" else Account})
        await Account(await led_by_n1(cluster)).pay(1)
        await page.open(cluster.address("n2") + "/ui")
        await page.advance_until("#health-state", "Diverged")
        await page.check_layout("diverged")
        assert [card[-1] for card in (await cards(page)).values()] == ["answers", "answers", "diverged"]


@pytest.mark.thorough
async def test_a_node_without_a_quorum_is_not_shown_as_healthy_and_has_no_rates(tmp_path):
    async with driven_page() as page, InFolders(tmp_path, 3, urls=free_urls(3)) as cluster:
        await cluster.start_all()
        await page.open(cluster.address("n2") + "/ui")
        assert await page.text("#health-words") == "n2 belongs to no cluster yet."
        assert await cards(page) == {"n2": ["warn", "Not a member", "answers"]}
        await page.check_layout("no-cluster")
        await led_by_n1(cluster)
        await page.advance_until("#health-state", "Healthy")
        assert list(await page.texts(".member h3")) == cluster.ids
        await cluster.stop("n3")
        await cluster.write(20)
        await page.advance(1)
        assert (await page.text("#f-lag")).startswith("≥ 2")
        last_line = "return [...document.querySelectorAll('#lag-chart .series')].at(-1).points.length"
        points = await page.run(last_line)
        await page.advance(3)
        assert await page.run(last_line) == points, "the line of n3 ends with its last answer"
        await cluster.stop("n1")
        await page.advance_until(".trouble", "n2 is not in contact with a")
        await page.check_layout("no-quorum")
        assert (await cards(page))["n2"][::3] == ["warn", "unhealthy"]
        assert await page.texts("#f-rate, #f-lag") == ["\u2013", "\u2013"]


@pytest.mark.thorough
async def test_a_removed_node_is_not_a_member_and_is_listed_once_when_it_is_back(tmp_path):
    async with driven_page() as page, InFolders(tmp_path, 3, urls=free_urls(3)) as cluster:
        await cluster.start_all()
        leader = await led_by_n1(cluster)
        await page.open(cluster.address("n1") + "/ui")
        await page.advance_until("#health-state", "Healthy")
        await leader.change_membership({"n1", "n3"})
        await page.advance(1)
        assert await page.texts(".member h3") == ["n1", "n3"]
        await leader.admin.add_learner("n2", Node(cluster.address("n2")))
        await page.advance(2)
        assert await page.texts(".member h3") == ["n1", "n3", "n2"]
        options = await page.run("return [...document.getElementById('event-node').options].map(each => each.text)")
        assert options == ["all", "n1", "n2", "n3"]
        assert (await page.text("#events")).count("n2 follows n1") == 1
        await leader.change_membership({"n1"})
        await page.open(cluster.address("n3") + "/ui")
        await page.advance_until("#health-state", "Not a member")
        await page.check_layout("removed")
        assert (await cards(page))["n3"] == ["warn", "Not a member", "answers"]
        assert "n3 is not a member" in await page.text("#events")


@pytest.mark.thorough
async def test_a_lock_with_a_waiter_fits_a_phone(tmp_path, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "worker-7d9f8c6b5-x2x4q.eu-central-1.compute.example")
    async with driven_page() as page, InFolders(tmp_path, 1, urls=free_urls(1)) as cluster:
        await cluster.start_all()
        raft = await cluster.initialize()
        async with raft.lock("nightly-report"):
            waiter = asyncio.create_task(raft.lock("nightly-report").acquire())
            try:
                await page.open(cluster.address("n1") + "/ui")
                await page.advance_until("#places-note", "1 held, 1 waiting")
                assert (await page.text("#lines")).count("compute.example, pid") == 2
                await page.check_layout("lock")
                await page.size(390, 900)
                cut = "each.scrollWidth > each.clientWidth || each.scrollHeight > each.clientHeight"
                assert not await page.run(f"return [...document.querySelectorAll('#lines p')].some(each => {cut})")
            finally:
                waiter.cancel()
                with suppress(asyncio.CancelledError):
                    await waiter
