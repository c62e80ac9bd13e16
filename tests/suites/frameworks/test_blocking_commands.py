"""Where people call a ``SyncClient``, a bare command is sent once, and before the next call of its thread."""

import asyncio
import sys

import clean_commands
import pytest

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_urls

pytestmark = pytest.mark.frameworks

DIARY = """
import sys
from raftkit_core import Replicated, command, query

class Diary(Replicated, name="diary/1"):
    lines: list[int]

    @command
    def write(self, line: int) -> None:
        self.lines.append(line)

    @query
    def read(self) -> list[int]:
        return self.lines
"""
START = """
import os
from diary import Diary
from raftkit_http import SyncClient

diary = Diary(SyncClient([os.environ["NODE"]], timeout=60))

def work():
    for line in range(10):
        diary.write(line)
    assert diary.read().result()[-10:] == list(range(10))
    return "done"
"""
DJANGO = """
import django
from django.conf import settings
from django.db import transaction
from django.http import HttpResponse
from django.test import Client
from django.urls import path

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={"default": database})
django.setup()
"""
PROGRAMS = {
    "flask": f"""{START}
from flask import Flask
app = Flask(__name__)
app.post("/")(work)
assert app.test_client().post("/").text == "done"
""",
    "django on_commit": f"""{START}{DJANGO}
with transaction.atomic():
    transaction.on_commit(lambda: diary.write(-1))
    transaction.set_rollback(True)
with transaction.atomic():
    transaction.on_commit(work)
""",
    "django async view": f"""{START}{DJANGO}
async def view(request):
    return HttpResponse(work())

urlpatterns = [path("", view)]
assert Client().post("/").text == "done"
""",
    "celery": f"""{START}
from celery import Celery
from celery.contrib.testing.worker import start_worker
app = Celery(broker="memory://", backend="cache+memory://")
task = app.task(work)
with start_worker(app, perform_ping_check=False):
    assert task.delay().get(60) == "done"
""",
    "gevent": f"""
from gevent import monkey, spawn
monkey.patch_all()
{START}
assert spawn(work).get() == "done"
""",
    "notebook": f"""
from nbclient import NotebookClient
from nbformat.v4 import new_code_cell, new_notebook
NotebookClient(new_notebook(cells=[new_code_cell({START!r}), new_code_cell("work()")]), timeout=90).execute()
""",
    "fork": f"""{START}
import asyncio

async def fork_beside_unawaited_commands():
    for line in range(5):
        diary.write(line)
    return os.fork()

if child := asyncio.run(fork_beside_unawaited_commands()):
    assert os.waitpid(child, 0)[1] == 0
else:
    diary.read().until(lambda lines: len(lines) == 5, timeout=60).result()

    async def go_on_and_exit():
        for line in range(5, 10):
            diary.write(line)

    asyncio.run(go_on_and_exit())
""",
}


@pytest.mark.parametrize("name", PROGRAMS)
async def test_each_command_takes_effect_once_and_in_order(name, tmp_path, monkeypatch):
    (url,) = free_urls(1)
    (tmp_path / "diary.py").write_text(DIARY)
    (tmp_path / "program.py").write_text(f"import os\nos.environ['NODE'] = {url!r}\n{PROGRAMS[name]}")
    monkeypatch.syspath_prepend(tmp_path)
    kind = __import__("diary").Diary
    options = {"storage": "memory:", "state_machine": kind, "initial_cluster": {"n1": Node(url)}}
    async with open_raft("n1", network=url, **options) as raft:
        await asyncio.to_thread(clean_commands.run, sys.executable, "program.py", cwd=tmp_path, seconds=120)
        assert await kind(raft).read() == list(range(10))
