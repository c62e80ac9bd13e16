"""The examples of docs/guides/web-frameworks.md under the servers that the page starts them with."""

import re
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from waiting import until

from suites.frameworks.example_shop import PAGE, Shop, typed

pytestmark = pytest.mark.frameworks

NOTEBOOK = re.compile(r"^## Notebooks\n.*?```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)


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
        assert shop.ask("POST", "/take/bolt?count=2") == (409, {"detail": "fewer than 2 of bolt in stock"})
    assert server.returncode in (0, -15)
    with shop.running(typed("fastapi_app")):
        until(shop.serves)
        assert shop.ask("POST", "/take/bolt") == (200, 0)


def test_the_routes_are_tested_without_a_node(shop: Shop) -> None:
    pytest.importorskip("fastapi")
    with shop.running("python -m pytest -q test_routes.py") as tests:
        assert tests.wait(120) == 0
    assert not (shop.folder / "raftkit-data").exists()


def test_a_browser_follows_a_query_and_does_not_keep_the_server_from_stopping(shop: Shop) -> None:
    pytest.importorskip("fastapi")
    with shop.running(typed("fastapi_app") + " --timeout-graceful-shutdown 3") as server:
        until(shop.serves)
        with closing(HTTPConnection(shop.here("127.0.0.1:8000"), timeout=30)) as browser:
            browser.request("GET", "/follow/bolt")
            events = browser.getresponse()
            assert events.read(9) == b"data: 0\n\n"
            shop.ask("POST", "/add/bolt?count=2")
            assert events.read(9) == b"data: 2\n\n"
            server.terminate()
            assert server.wait(30) in (0, -15)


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
            assert answers == [(200, left(5 - number)) for number in range(6)] + [
                (409, {"detail": "fewer than 1 of bolt in stock"})
            ]
            node.kill()
            node.wait()
            # A worker that has not noticed the failure sends one more request, whose outcome is unknown.
            refusals = iter(lambda: shop.ask(method, "/take/bolt"), None)
            status, refusal = next(answer for answer in refusals if answer[0] != 504)
            assert (status, refusal) == (503, {"detail": "server error"})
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
