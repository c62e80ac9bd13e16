"""The programs of docs/guides/locks.md as real processes: alone, in a pool, and under uvicorn, gunicorn and Celery."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from waiting import until

from raftkit_core.testing.ports import free_ports
from raftkit_http import SyncClient
from suites.frameworks.example_shop import EXAMPLES

pytestmark = pytest.mark.frameworks

PAGE = Path(__file__).parents[3] / "docs/guides/locks.md"
READY_SECONDS = 90

NODE = """
import asyncio
from raftkit_core import Node, open_raft

async def main():
    node = Node("http://127.0.0.1:7401")
    async with open_raft("n1", storage="memory:", network=node.peer, initial_cluster={"n1": node}) as raft:
        await raft.wait(60).any_leader()
        print("ready")
        await raft.stopped()

asyncio.run(main())
"""

COUNTING = """
import os, time
from pathlib import Path
from raftkit_http import SyncClient

client = SyncClient(["http://127.0.0.1:7401"], timeout=30)
with client.lock("count"):  # the parent has a thread and a session before it forks
    if not Path("count").exists():
        Path("count").write_text("0")

def count(_=None):
    with client.lock("count") as held:
        number = int(Path("count").read_text()) + 1
        time.sleep(0.05)
        Path("count").write_text(str(number))
        return [number, held.token, os.getpid()]
"""


class Programs:
    """Runs processes in a folder, with free ports in place of those of the page."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self._ports = dict(zip(("7401", "7402", "7403", "8000", "6379"), free_ports(5), strict=True))
        self._logs: dict[subprocess.Popen[bytes], Path] = {}
        self.client = stack.enter_context(SyncClient([self.here("http://127.0.0.1:7401")], timeout=30))

    def here(self, text: str) -> str:
        return re.sub(r"\b\d{4}\b", lambda found: str(self._ports.get(found[0], found[0])), text)

    def save(self, name: str, text: str) -> None:
        (self._folder / name).write_text(self.here(text))

    def start(self, *words: str, program: str | Path = sys.executable) -> subprocess.Popen[bytes]:
        log = self._folder / f"{len(self._logs)}.log"
        environment = os.environ | {"HOME": str(self._folder), "PYTHONUNBUFFERED": "1"}
        with log.open("w") as output:
            process = subprocess.Popen(
                [program, *map(self.here, words)], cwd=self._folder, stdout=output, stderr=output, env=environment
            )
        self._logs[process] = log
        self._stack.callback(self.stop, process)
        return process

    def stop(self, process: subprocess.Popen[bytes]) -> None:
        process.terminate()
        process.send_signal(signal.SIGCONT)
        process.wait(READY_SECONDS)
        print(self.said(process))

    def said(self, process: subprocess.Popen[bytes]) -> str:
        return self._logs[process].read_text()

    def result(self, program: str) -> Any:
        """The last line of the program's output, as JSON."""
        process = self.start("-c", program)
        assert process.wait(READY_SECONDS) == 0
        return json.loads(self.said(process).splitlines()[-1])

    def get(self, port: str, path: str) -> Any:
        with closing(HTTPConnection("127.0.0.1", self._ports[port], timeout=READY_SECONDS)) as connection:
            connection.request("GET", path)
            return json.loads(connection.getresponse().read())

    def waiting(self, name: str) -> int:
        return int(self.get("7401", f"/v1/places/{name}")["data"]["waiting"])


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    with ExitStack() as stack:
        programs = Programs(tmp_path, stack)
        node = programs.start("-c", NODE)
        until(lambda: "ready" in programs.said(node))
        yield programs


def block(heading: str) -> str:
    return PAGE.read_text().split(f"## {heading}")[1].split("```python\n")[1].split("```")[0]


def assert_counted_in_turn(counted: list[list[int]]) -> None:
    numbers, tokens, processes = zip(*sorted(counted), strict=True)
    assert list(numbers) == list(range(1, len(counted) + 1))
    assert list(tokens) == sorted(set(tokens))
    assert len(set(processes)) > 1


def test_the_periodic_job_begins_again_after_it_lost_the_lock(programs: Programs) -> None:
    programs.save("job.py", block("Leader election"))
    first = programs.start("job.py", "ann")
    until(lambda: "cleans up" in programs.said(first))
    second = programs.start("job.py", "ben")
    until(lambda: programs.waiting("elect/cleaner"))
    assert "cleans up" not in programs.said(second)
    first.send_signal(signal.SIGSTOP)
    until(lambda: "cleans up" in programs.said(second))
    first.send_signal(signal.SIGCONT)
    until(lambda: programs.waiting("elect/cleaner"))
    assert programs.said(first).endswith("ann begins again after LOCK_LOST\n")
    second.kill()
    until(lambda: programs.said(first).count("cleans up") == 2)


def test_one_of_three_cron_jobs_works(programs: Programs) -> None:
    jobs = [programs.start("-c", block("Once a day").replace("date.today()", "date.min")) for _ in range(3)]
    assert [job.wait(READY_SECONDS) for job in jobs] == [0, 0, 0]
    assert sum("working" in programs.said(job) for job in jobs) == 1


def test_one_fastapi_server_schedules_and_a_standby_takes_over_when_it_stops(programs: Programs) -> None:
    pytest.importorskip("fastapi")
    programs.save("web.py", (EXAMPLES / "scheduler.py").read_text())
    first = programs.start("-m", "uvicorn", "web:app", "--port", "0")
    until(lambda: "schedules" in programs.said(first))
    elected = programs.client.elected("scheduler")
    second = programs.start("-m", "uvicorn", "web:app", "--port", "8000")
    until(lambda: programs.waiting("elect/scheduler") and "running on" in programs.said(second))
    assert "openapi" in programs.get("8000", "/openapi.json")  # a standby server still serves HTTP requests
    assert "schedules" not in programs.said(second)
    programs.stop(first)
    assert programs.client.elected("scheduler").token > elected.token
    until(lambda: "schedules" in programs.said(second))
    assert "Traceback" not in programs.said(first)


@pytest.mark.parametrize("options", ["--preload", "--preload -k gevent", "-k gevent"])
def test_workers_of_gunicorn_take_turns(programs: Programs, options: str) -> None:
    pytest.importorskip("gunicorn")
    programs.save("web.py", COUNTING + "from flask import Flask\napp = Flask(__name__)\napp.get('/')(count)\n")
    server = programs.start("-m", "gunicorn", *options.split(), "--workers", "3", "--bind", "127.0.0.1:8000", "web:app")
    until(lambda: programs.said(server).count("Booting worker") == 3)
    with ThreadPoolExecutor(6) as pool:
        assert_counted_in_turn(list(pool.map(lambda _: programs.get("8000", "/"), range(30))))
    programs.stop(server)
    assert "Traceback" not in programs.said(server)


def test_prefork_workers_of_celery_take_turns(programs: Programs, broker_binary: Path) -> None:
    pytest.importorskip("celery")
    programs.start("--bind", "127.0.0.1", "--port", "6379", "--save", "", program=broker_binary)
    app = "import celery, json\nurl = 'redis://127.0.0.1:6379'\napp = celery.Celery(broker=url, backend=url)\n"
    tasks = (EXAMPLES / "locked_tasks.py").read_text() + COUNTING.replace("\ndef ", "\n@app.task\ndef ")
    programs.save("tasks.py", tasks)
    worker = programs.start("-m", "celery", "-A", "tasks", "worker", "--pool", "prefork", "-c", "3", "-l", "info")
    until(lambda: " ready." in programs.said(worker))

    def results(task: str, times: int) -> Any:
        sent = f"[app.send_task('tasks.{task}') for _ in range({times})]"
        return programs.result(app + f"print(json.dumps([each.get() for each in {sent}]))")

    assert_counted_in_turn(results("count", 30))
    with programs.client.lock("import"):
        assert results("import_orders", 1) == ["another worker imports"]
    assert results("import_orders", 1) == ["imported"]


POOL = """
import json, multiprocessing
from raftkit_core.errors import RaftError
from raftkit_core.types.kv import Put

def with_the_lock_of_the_parent():
    codes = []
    for call in (held.raise_if_lost, lambda: held.write(Put("k", b"v")), client.lock("parent", wait=0).__enter__):
        try:
            call()
        except RaftError as error:
            codes.append(error.code)
    return codes

with client.lock("parent") as held:
    with multiprocessing.get_context("fork").Pool(3) as pool:
        found = [pool.apply(with_the_lock_of_the_parent), pool.map(count, range(30), 1)]
    held.write(Put("k", b"still held"))
print(json.dumps(found))
"""


def test_forked_pool_workers_take_turns_and_own_nothing_of_their_parent(programs: Programs) -> None:
    codes, counted = programs.result(COUNTING + POOL)
    assert codes == ["LOCK_LOST", "LOCK_LOST", "WAIT_TIMEOUT"]
    assert_counted_in_turn(counted)


DEPENDENCY = """
import time
from fastapi import Depends, FastAPI
from raftkit_http import SyncClient

app, client, counted = FastAPI(), SyncClient(["http://127.0.0.1:7401"], timeout=30), 0

def guard():
    with client.lock("account"):
        yield

@app.get("/", dependencies=[Depends(guard)])
def count():
    global counted
    seen = counted
    time.sleep(0.005)
    counted = seen + 1
    return counted
"""


def test_requests_with_a_lock_in_a_fastapi_dependency_take_turns(programs):
    pytest.importorskip("fastapi")
    programs.save("web.py", DEPENDENCY)
    server = programs.start("-m", "uvicorn", "web:app", "--port", "8000")
    until(lambda: "running on" in programs.said(server))
    with ThreadPoolExecutor(20) as pool:
        assert sorted(pool.map(lambda _: programs.get("8000", "/"), range(200))) == list(range(1, 201))


GREENLETS = """
from gevent import monkey; monkey.patch_all()
import asyncio, gevent, json
from raftkit_core import Node, open_raft
from raftkit_http import SyncClient

def count():
    global counted
    with client.lock("count"):
        assert asyncio._get_running_loop() is None
        seen = counted
        gevent.sleep(0.002)
        counted = seen + 1

counted, members = 0, {"n1": Node("memory:green/n1")}
node = open_raft("n1", storage="sqlite:n1.db", network="memory:green", initial_cluster=members).result()
for client in SyncClient(["http://localhost:7401"], timeout=30), node:
    with client.lock("count", wait=60):
        greenlets = [gevent.spawn(count) for _ in range(51)]
        gevent.sleep(0.1)
        greenlets.pop(0).kill()
    gevent.joinall(greenlets, raise_error=True)
print(json.dumps(counted))
"""


def test_greenlets_take_turns_and_see_no_event_loop(programs):
    pytest.importorskip("gevent")
    assert programs.result(GREENLETS) == 100
