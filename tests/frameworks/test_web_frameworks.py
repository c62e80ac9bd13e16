"""The examples of docs/web-frameworks.md under the servers that the page starts them with."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from raftkit_core.testing.ports import free_ports

pytestmark = pytest.mark.frameworks

PAGE = Path(__file__).parents[2] / "docs/web-frameworks.md"
INVENTORY = Path(__file__).parents[2] / "docs/state-machines.md"
SAVED = re.compile(r"[Ss]ave\s+this\s+as\s+`(\w+\.py)`:\n\n```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
CONSOLE = re.compile(r"^```console\n\$ (.*?)\n```$", re.DOTALL | re.MULTILINE)
NOTEBOOK = re.compile(r"^## Notebooks\n.*?```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
READY_SECONDS = 60

NODE = """
import asyncio
from inventory import Inventory
from raftkit_core import Node, open_raft

async def main():
    node = Node("http://127.0.0.1:7401")
    async with open_raft(
        "n1", storage="memory:", network=node.peer, state_machine=Inventory, initial_cluster={"n1": node}
    ) as raft:
        await Inventory(raft).add("bolt", 6)
        print("ready", flush=True)
        await raft.stopped()

asyncio.run(main())
"""


class Shop:
    """A folder with the example files of the page, in which the ports are replaced by free ones."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._ports = dict(zip((7401, 8000, 6379), free_ports(3), strict=True))
        for page in (PAGE, INVENTORY):
            for name, text in SAVED.findall(page.read_text()):
                (folder / name).write_text(self.here(text))
        (folder / "node.py").write_text(self.here(NODE))

    def here(self, text: str) -> str:
        for port, free in self._ports.items():
            text = re.sub(rf"\b{port}\b", str(free), text)
        return text

    @contextmanager
    def running(self, command: str) -> Iterator[subprocess.Popen[str]]:
        words = [self.here(word) for word in shlex.split(command)]
        words[0] = str(Path(sys.executable).with_name(words[0]))
        log = self.folder / f"{words[-1]}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                words, cwd=self.folder, stdout=output, stderr=subprocess.STDOUT, text=True, env=self.environment
            )
        try:
            yield process
        except BaseException:
            print(log.read_text())
            raise
        finally:
            process.terminate()
            process.wait(30)

    @property
    def environment(self) -> dict[str, str]:
        return os.environ | {"PYTHONPATH": str(self.folder)}

    @contextmanager
    def node(self) -> Iterator[subprocess.Popen[str]]:
        with self.running("python node.py") as process:
            until(lambda: "ready" in (self.folder / "node.py.log").read_text())
            yield process

    def ask(self, method: str, path: str) -> tuple[int, Any]:
        connection = HTTPConnection("127.0.0.1", self._ports[8000], timeout=30)
        try:
            connection.request(method, path)
            answer = connection.getresponse()
            return answer.status, json.loads(answer.read())
        finally:
            connection.close()

    def serves(self) -> bool:
        try:
            self.ask("GET", "/")
        except ConnectionRefusedError:
            return False
        except json.JSONDecodeError:
            pass  # an error page that is not JSON
        return True


def until(condition: Any) -> None:
    end = time.monotonic() + READY_SECONDS
    while not condition():
        assert time.monotonic() < end, "it does not get ready"
        time.sleep(0.05)


def typed(program: str) -> str:
    (line,) = [line for line in CONSOLE.findall(PAGE.read_text()) if program in line]
    return str(line)


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    monkeypatch.setenv("HOME", str(tmp_path))  # gunicorn and Jupyter write there
    return Shop(tmp_path)


def test_a_node_in_fastapi_transfers_leadership_when_uvicorn_stops(shop: Shop) -> None:
    pytest.importorskip("fastapi")
    with shop.running(typed("fastapi_app")) as server:
        until(shop.serves)
        assert shop.ask("POST", "/add/bolt?count=2") == (200, 2)
        assert shop.ask("POST", "/take/bolt") == (200, 1)
        assert shop.ask("POST", "/take/bolt?count=2") == (409, {"detail": "not 2 of bolt"})
    assert server.returncode in (0, -15)
    with shop.running(typed("fastapi_app")):
        until(shop.serves)
        assert shop.ask("POST", "/take/bolt") == (200, 0)


@pytest.mark.parametrize("program", ["aiohttp_app", "flask_app", "django_app"])
def test_a_web_server_forwards_requests_to_the_cluster_and_reports_their_outcome(shop: Shop, program: str) -> None:
    pytest.importorskip(program.partition("_")[0])

    def left(number: int) -> Any:
        return number if program == "aiohttp_app" else {"left": number}

    method = "GET" if program == "django_app" else "POST"
    with shop.running(typed(program)):
        with shop.node() as node:
            until(shop.serves)
            answers = [shop.ask(method, "/take/bolt") for _ in range(7)]
            assert answers == [(200, left(5 - number)) for number in range(6)] + [(409, {"detail": "not 1 of bolt"})]
            node.kill()
            node.wait()
            # A worker that has not noticed the failure sends one more request, whose outcome is unknown.
            refusals = iter(lambda: shop.ask(method, "/take/bolt"), None)
            status, refusal = next(answer for answer in refusals if answer[0] != 504)
            assert (status, "no node answers" in refusal["detail"]) == (503, True)
        with shop.node():  # the server reconnects when the node is back
            assert shop.ask(method, "/take/bolt") == (200, left(5))


def test_celery_workers_use_the_cluster_as_clients(shop: Shop, tmp_path: Path, broker_binary: Path) -> None:
    pytest.importorskip("celery")
    (tmp_path / "bin").mkdir()
    program = """
from tasks import add
print([add.delay("bolt", 1).get(timeout=60) for _ in range(4)])
"""
    broker = subprocess.Popen([broker_binary, "--bind", "127.0.0.1", "--port", shop.here("6379"), "--save", ""])
    try:
        with shop.node(), shop.running(typed("celery") + " --concurrency 2"):
            done = subprocess.run(
                [sys.executable, "-c", program], cwd=tmp_path, env=shop.environment, capture_output=True, text=True
            )
            assert done.stdout == "[7, 8, 9, 10]\n", done.stderr
    finally:
        broker.terminate()
        broker.wait()


def test_a_notebook_keeps_its_node_from_cell_to_cell(shop: Shop) -> None:
    nbformat = pytest.importorskip("nbformat")
    nbclient = pytest.importorskip("nbclient")
    found = NOTEBOOK.search(PAGE.read_text())
    assert found is not None
    cells = [*shop.here(found[1]).split("\n\n"), 'await inventory.take("bolt", 4)', "await raft.shutdown()"]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
    nbclient.NotebookClient(notebook, timeout=60, resources={"metadata": {"path": shop.folder}}).execute()
    assert notebook.cells[-2].outputs[0]["data"]["text/plain"] == "6"
    assert notebook.cells[-1].outputs == []
