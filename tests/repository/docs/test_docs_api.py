"""docs/reference/api.md: its session with curl runs as it is written, and no route is left out."""

import asyncio
import re
import shutil

import aiohttp
import pytest
from served_gateway import single_node

from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.offline.seed import inspect
from raftkit_core.testing.ports import free_urls
from raftkit_http.api.openapi import path_of
from raftkit_http.routes.table import routes
from repository.docs.curl_session import PAGE, Example, examples, nodes, run, variables_in

NAMES = re.compile(r'"(\w+)":')
EVENT = re.compile(r"^event: (\w+)$", re.MULTILINE)


def differences(example: Example, status: int, text: str) -> list[str]:
    """List the differences between the response that the page shows and the node's real response."""
    shown = example.shown
    if not shown.startswith("{"):
        if shown.startswith("id:"):
            return [] if EVENT.findall(shown) == EVENT.findall(text) else [f"events {EVENT.findall(text)}"]
        return [] if text.split("\n")[0] == shown.split("\n")[0] else [f"begins with {text[:80]!r}"]
    head = re.match(r'\{("schema":"[^"]*","ok":(?:true|false))', shown)
    if head is None:
        return []  # the OpenAPI document is not compared
    found = [] if text.startswith("{" + head[1]) else [f"the answer is {status} {text[:200]}"]
    return found + [f"there is no {name}" for name in NAMES.findall(shown) if f'"{name}":' not in text]


@pytest.mark.slow
async def test_the_session_runs_as_it_is_written() -> None:
    variables, problems = {}, []
    async with nodes() as urls, aiohttp.ClientSession() as http:
        for example in examples(PAGE.read_text()):
            assert example.shown or example.saves, f"{example.command} shows no answer"
            status, text = await run(example, urls, http, variables)
            if example.saves:
                assert status == 200, example.command
                continue
            variables |= variables_in(text)
            problems += [f"{example.command}: {problem}" for problem in differences(example, status, text.strip())]
    assert problems == []


def test_every_route_has_an_example() -> None:
    typed = {
        (example.method, re.sub(r"^http://[^/]*|\?.*$", "", example.url)) for example in examples(PAGE.read_text())
    }
    missing = []
    for route in routes():
        pattern = re.compile(re.sub(r"\{\w+\}", r"[^?]+", path_of(route)))
        if route.path != "/v1/ws" and not any(
            method == route.method and pattern.fullmatch(path) for method, path in typed
        ):
            missing.append(f"{route.method} {route.path}")
    assert missing == []


class SlowSnapshots(KvStateMachine):
    new_in = KvStateMachine.new_in

    def snapshot(self):
        async def slowly(chunks):
            await asyncio.sleep(0.5)
            async for chunk in chunks:
                yield chunk

        return slowly(super().snapshot())


@pytest.mark.slow
@pytest.mark.skipif(not (shutil.which("curl") and shutil.which("jq")), reason="curl or jq is not installed")
@pytest.mark.thorough
async def test_the_example_downloads_the_snapshot_that_it_has_asked_for(tmp_path) -> None:
    block = PAGE.read_text().partition("### Snapshots and events")[2].partition("$ curl 'http")[0]
    commands = re.findall(r"(?m)^\$ (.*(?:\n    .*)*)", block)
    (url,) = free_urls(1)
    async with single_node(url, state_machine=SlowSnapshots) as raft:
        for value in b"1", b"2":
            written = await raft.kv_put("a", value)
            script = "\n".join(commands).replace("http://127.0.0.1:7401", url)
            shell = await asyncio.create_subprocess_exec("sh", "-ec", script, cwd=tmp_path)
            assert await shell.wait() == 0
            assert inspect(tmp_path / "n1.snapshot").meta.last_log_id.index >= written.revision
