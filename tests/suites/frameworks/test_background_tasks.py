"""The guide's forms send a command from Starlette's background tasks and from APScheduler. A bare method logs."""

import asyncio
import sys
from contextlib import AsyncExitStack
from datetime import datetime
from types import ModuleType

import pytest
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from fastapi import BackgroundTasks, FastAPI
from httpx2 import ASGITransport, AsyncClient
from waiting import eventually

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client, SyncClient
from suites.frameworks.example_shop import INVENTORY, PAGE, SAVED

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore:.*nothing was sent:RuntimeWarning")]


@pytest.fixture
def guide(monkeypatch):
    files = dict(SAVED.findall(INVENTORY.read_text() + PAGE.read_text()))
    for name in "inventory", "background":
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        exec(files[f"{name}.py"], vars(module))
    return module


async def by_fastapi(guide, inventory, is_blocking, is_bare, stack):
    app = FastAPI()

    @app.post("/")
    def restock(tasks: BackgroundTasks):
        if is_bare:
            tasks.add_task(inventory.add, "bolt", 1)
        else:
            guide.after_the_response(tasks, inventory, is_blocking=is_blocking)

    async with AsyncClient(transport=ASGITransport(app), base_url="http://app") as browser:
        assert (await browser.post("/")).status_code == 200


async def by_apscheduler(guide, inventory, is_blocking, is_bare, stack):
    scheduler = BackgroundScheduler() if is_blocking else AsyncIOScheduler()
    if is_bare:
        scheduler.add_job(inventory.add, "interval", ["bolt", 1], hours=1)
    else:
        guide.every_hour(scheduler, inventory, is_blocking=is_blocking)
    scheduler.get_jobs()[0].modify(next_run_time=datetime.now(), misfire_grace_time=None)
    scheduler.start()
    stack.push_async_callback(asyncio.sleep, 0)
    stack.push_async_callback(asyncio.to_thread, scheduler.shutdown)


@pytest.mark.parametrize("is_bare", [False, True])
@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("start", [by_fastapi, by_apscheduler])
async def test_a_command_is_sent_or_logged(guide, start, is_blocking, is_bare, caplog):
    (url,) = free_urls(1)
    options = {"storage": "memory:", "state_machine": guide.Inventory, "initial_cluster": {"n1": Node(url)}}
    async with open_raft("n1", network=url, **options) as raft, AsyncExitStack() as stack:
        client = (
            SyncClient([url], timeout=30) if is_blocking else await stack.enter_async_context(Client([url], timeout=30))
        )
        if is_blocking:
            stack.push_async_callback(asyncio.to_thread, client.close)
        await start(guide, guide.Inventory(client), is_blocking, is_bare, stack)
        if is_bare:
            await eventually(lambda: "Inventory.add()" in caplog.text, 30)
            assert (".result()" if is_blocking else "an async def") in caplog.text
        else:
            assert await guide.Inventory(raft).count("bolt").until(timeout=30) == 1
            assert "nothing was sent" not in caplog.text
