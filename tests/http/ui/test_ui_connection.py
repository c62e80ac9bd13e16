"""What ``/ui`` shows as time passes, and while its node gives no answer."""

import re

import browser
import pytest
from driven_page import driven_page
from in_folders import InFolders

from raftkit_core.testing.ports import free_urls

pytestmark = browser.MARKS
LINES = """
const chart = document.querySelector(arguments[0]), grid = chart.querySelector('.grid');
const [left, right] = [grid.x1.baseVal.value, grid.x2.baseVal.value];
const secondsAgo = (point) => Math.round(180 * (right - point.x) / (right - left));
const lines = [...chart.querySelectorAll('.series')].map((line) => [...line.points].map(secondsAgo));
return lines.map((line) => [line[0], line.at(-1)]);
"""
"""A script that says for each line of a full chart how many seconds ago it begins and ends."""


async def open_page(page, cluster, path="/ui"):
    await cluster.start_all()
    await cluster.initialize()
    await page.open(cluster.address("n1") + path)
    await page.advance_until("#health-state", "Healthy")


@pytest.mark.thorough
async def test_the_page_says_live_only_while_it_is(tmp_path):
    async with driven_page() as page, InFolders(tmp_path, 1, urls=free_urls(1)) as cluster:
        await open_page(page, cluster)
        assert (await page.text("#pulse-text"), await page.title()) == ("live", "default · raftkit")
        await page.hold("v1/cluster")
        await page.advance(1)
        await page.click("#pause")
        await page.release()
        await page.take_requests()
        await page.advance(20)
        assert (await page.text("#pulse-text"), await page.title()) == ("paused", "Paused · default · raftkit")
        assert await page.take_requests() == []

        await page.hold("v1/cluster")
        await page.click("#pause")
        assert await page.text("#pulse-text") == "last answer 21.0 s ago"
        await page.click("#pause")
        await page.advance(10)  # the request times out
        assert await page.texts("#pulse-text, #health-state") == ["paused", "Healthy"]
        await page.click("#pause")
        await page.advance(5)
        assert await page.texts("#pulse-text, #health-state") == ["no answer for 36.0 s", "n1 does not answer"]
        await page.release()
        await page.advance(2)
        await page.take_requests()
        await page.advance(10)
        assert await page.text("#pulse-text") == "live"
        assert (await page.take_requests()).count("v1/groups") == 10, "one loop polls"


@pytest.mark.thorough
async def test_the_loss_of_the_serving_node_shows_in_the_title_and_leaves_the_focus_alone(tmp_path):
    async with driven_page() as page, InFolders(tmp_path, 3, urls=free_urls(3)) as cluster:
        await open_page(page, cluster)
        await page.run("Object.defineProperty(document, 'hidden', {value: true})")  # a title matters most then
        await cluster.stop("n1")
        await page.advance(5)
        assert await page.title() == "\u26a0 n1 does not answer · default · raftkit"
        assert (await page.text("#health-next")).startswith("start n1;")
        await page.run("document.querySelector('#others a').focus()")
        await page.advance(20)
        assert await page.run("return document.activeElement.text") == "Open n2"
        await page.check_layout("node-gone")
        await cluster.start("n1")
        await page.advance_until("#health-state", "Healthy")
        assert (await page.title(), await page.texts("#others a")) == ("default · raftkit", [])


@pytest.mark.thorough
async def test_lines_stay_in_their_chart_and_have_gaps_where_no_answer_came(tmp_path):
    async with driven_page() as page, InFolders(tmp_path, 1, urls=free_urls(1)) as cluster:
        await open_page(page, cluster)
        await page.advance(60)
        await page.skip(100)
        await page.advance(30)
        await page.hold("v1/cluster")
        await page.advance(13)  # two requests time out
        assert (await page.text("#rate-note")).startswith("Now unknown")
        await page.release()
        await page.advance(21)
        await page.check_layout("gaps")
        assert await page.run(LINES, "#lag-chart") == [[180, 164], [63, 34], [19, 0]]
        assert await page.run(LINES, "#rate-chart") == [[180, 164], [62, 34], [18, 0]]
        await cluster.stop("n1")
        await page.advance(170)
        assert await page.run(LINES, "#lag-chart") == [[180, 170]]
        await page.advance(20)
        assert (await page.run(LINES, "#rate-chart"), await page.text("#rate-note")) == ([], "No data.")


@pytest.mark.thorough
async def test_near_addresses_lead_to_the_page_and_events_have_their_date(tmp_path):
    async with driven_page() as page, InFolders(tmp_path, 1, urls=free_urls(1)) as cluster:
        await open_page(page, cluster)
        for path, final in (("/ui/", "/ui"), ("/ui?x=1", "/ui?x=1"), ("/ui/?group=default&x", "/ui?group=default&x")):
            await page.open(cluster.address("n1") + path)
            assert await page.run("return location.pathname + location.search") == final
            assert await page.text("#pulse-text") == "live"
        await page.cdp("Emulation.setTimezoneOverride", timezoneId="UTC")
        await page.open(cluster.address("n1") + "/ui")
        exact = await page.run("return document.querySelector('#events time').dateTime")
        assert await page.text("#events time") == re.sub("[TZ]", " ", exact).strip()
