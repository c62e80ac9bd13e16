"""FastAPI, Starlette and APScheduler await a method of an async connection, and call one of a blocking connection."""

import asyncio
import sys
from contextlib import AsyncExitStack
from datetime import datetime
from functools import partial
from types import ModuleType

import pytest
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from fastapi import BackgroundTasks, FastAPI
from httpx2 import ASGITransport, AsyncClient
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.responses import Response
from starlette.routing import Route

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client, SyncClient
from suites.frameworks.example_shop import INVENTORY, PAGE, SAVED

pytestmark = pytest.mark.frameworks


@pytest.fixture
def guide(monkeypatch):
    files = dict(SAVED.findall(INVENTORY.read_text() + PAGE.read_text()))
    for name in "inventory", "background":
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        exec(files[f"{name}.py"], vars(module))
    return module


def task_of(inventory, form):
    if form == "blocking":
        return lambda: inventory.add("bolt", 1).result()
    return partial(inventory.add, "bolt", 1)


async def post(app):
    async with AsyncClient(transport=ASGITransport(app), base_url="http://app") as browser:
        assert (await browser.post("/")).status_code == 200


async def by_fastapi(guide, inventory, form, stack):
    app = FastAPI()

    @app.post("/")
    def restock(tasks: BackgroundTasks):
        if form == "async":
            guide.after_the_response(tasks, inventory)
        else:
            tasks.add_task(task_of(inventory, form))

    await post(app)


async def by_starlette(guide, inventory, form, stack):
    task = BackgroundTask(inventory.add, "bolt", 1) if form == "async" else BackgroundTask(task_of(inventory, form))
    await post(Starlette(routes=[Route("/", lambda request: Response(background=task), methods=["POST"])]))


async def by_apscheduler(guide, inventory, form, stack):
    scheduler = BackgroundScheduler() if "blocking" in form else AsyncIOScheduler()
    if form == "async":
        guide.every_hour(scheduler, inventory)
    else:
        scheduler.add_job(task_of(inventory, form), "interval", hours=1)
    scheduler.get_jobs()[0].modify(next_run_time=datetime.now(), misfire_grace_time=None)
    scheduler.start()
    stack.push_async_callback(asyncio.sleep, 0)
    stack.push_async_callback(asyncio.to_thread, scheduler.shutdown)


@pytest.mark.parametrize("form", ["async", "async in a partial", "blocking", "blocking and bare"])
@pytest.mark.parametrize("start", [by_fastapi, by_starlette, by_apscheduler])
async def test_a_command_is_sent(guide, start, form, caplog):
    is_blocking = "blocking" in form
    (url,) = free_urls(1)
    options = {"storage": "memory:", "state_machine": guide.Inventory, "initial_cluster": {"n1": Node(url)}}
    async with open_raft("n1", network=url, **options) as raft, AsyncExitStack() as stack:
        client = (
            SyncClient([url], timeout=30) if is_blocking else await stack.enter_async_context(Client([url], timeout=30))
        )
        if is_blocking:
            stack.push_async_callback(asyncio.to_thread, client.close)
        await start(guide, guide.Inventory(client), form, stack)
        assert await guide.Inventory(raft).count("bolt").until(timeout=30) == 1
        assert "nothing was sent" not in caplog.text
