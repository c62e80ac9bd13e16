"""Writes ``docs/ui.webp``: the page of the tutorial's box office on three nodes, as Chromium shows it.

uv run python tests/http/ui/draw_picture.py
"""

import asyncio
import base64
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

from raftkit_core import Config, Node, open_raft
from raftkit_core.testing.ports import free_urls

ROOT = Path(__file__).resolve().parents[3]
DOCS = ROOT / "docs"
WIDTH, HEIGHT = 1200, 794


async def picture(kind, folder):
    members = {name: Node(url) for name, url in zip(("n1", "n2", "n3"), free_urls(3), strict=True)}
    options = {"storage": "segments:log", "config": Config(cluster="box-office"), "initial_cluster": members}
    async with AsyncExitStack() as stack:
        page = await stack.enter_async_context(browser())
        for name, node in members.items():
            opening = open_raft(name, state_machine=kind, network=node.peer, data_dir=folder / name, **options)
            raft = await stack.enter_async_context(opening)
        await raft.wait(30).any_leader()
        await page.size(WIDTH, HEIGHT)
        await page.colours("light")
        await page.open(members[raft.current_leader()].peer + "/ui")
        office = kind(raft)
        for number in range(400):
            booking = await office.hold(f"request {number}", f"A{number}", f"guest{number % 90}@example.org")
            await (office.pay(booking.id) if number % 3 else office.page())
            await asyncio.sleep(0.04)
        await page.until("return document.getElementById('health').dataset.state === 'ok'", "a healthy cluster")
        return base64.b64decode((await page.cdp("Page.captureScreenshot", format="webp", quality=90))["data"])


if __name__ == "__main__":
    sys.path += [str(DOCS / "examples/boxoffice/src"), str(ROOT / "tests/support")]
    from boxoffice.office import Office
    from browser import browser

    with tempfile.TemporaryDirectory() as scratch:
        (DOCS / "ui.webp").write_bytes(asyncio.run(picture(Office, Path(scratch))))
