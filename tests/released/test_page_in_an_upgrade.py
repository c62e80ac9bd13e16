"""The status page of this release shows nodes of the newest released one, and stays open while its node goes back."""

import browser
import pytest
from driven_page import driven_page
from mixed_cluster import SEGMENTS, TODAY, Release, lead, start, started
from old_version import NEWEST

pytestmark = [pytest.mark.released, pytest.mark.skipif(browser.missing() is not None, reason=str(browser.missing()))]


@pytest.mark.parametrize("version", [NEWEST])
@pytest.mark.thorough
async def test_the_page_shows_older_nodes_and_the_answers_of_one(version, old_python, tmp_path):
    async with driven_page() as page:
        with started(tmp_path, Release(TODAY), Release(old_python), Release(old_python), storage=SEGMENTS) as cluster:
            await cluster.serving()
            await lead(cluster, "n2")
            await page.open(f"{cluster.urls['n1']}/ui")
            for older in (2, 3):
                await page.advance_until("#health-state", "Healthy")
                await page.advance_until("#rate-note", "Now 0")
                assert await page.texts(".member .reach") == ["answers"] * 3
                assert (await page.text("#members")).count(version) == older
                if older == 2:
                    await cluster.nodes["n1"].stop()
                    await page.advance_until("#health-state", "n1 does not answer")
                    start(cluster, "n1", Release(old_python))
