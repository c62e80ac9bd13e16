"""Runs the ``curl`` lines of docs/reference/api.md in this process, against real nodes on free ports.

uv run python tests/repository/docs/curl_session.py    # prints every answer, to write the page by
"""

import asyncio
import re
import shlex
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import aiohttp
from yarl import URL

from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.testing.ports import free_urls

PAGE = Path(__file__).resolve().parents[3] / "docs" / "reference/api.md"
BLOCK = re.compile(r"^```console\n(.*?)^```", re.DOTALL | re.MULTILINE)
NODES = {"n1": 7401, "n4": 7404}
"""The port that the page uses for each node."""
CLASS_PORT = 7501
"""The port that the page uses for a cluster that runs :class:`Inventory`."""
COMMAND = re.compile(r".*<<EOF\n(?s:.*?)\nEOF|.*")
"""A shell command: one line, and its here-document."""
STREAM_EVENTS = 3
VARIABLES = {"SESSION": r'"session":"([0-9a-f-]+)"', "LEASE": r'raftkit.lease/1.*"id":(\d+)'}


class Inventory(Replicated, run_on="leader"):
    stock: dict[str, int]

    @command
    def add(self, item: str, count: int) -> int:
        self.stock[item] = self.stock.get(item, 0) + count
        return self.stock[item]

    @query
    def count(self, item: str) -> int:
        return self.stock.get(item, 0)


class Example:
    """A command as it is typed, and the answer the page shows."""

    def __init__(self, command: str, shown: str) -> None:
        self.command = command
        self.shown = shown
        line, _, here_document = command.removesuffix("EOF").partition("<<EOF\n")
        words = shlex.split(line)
        assert words[0] == "curl", command
        self.method: str | None = None
        self.saves = False
        self.headers: dict[str, str] = {}
        self.body: bytes | None = None
        url = ""
        at = 1
        while at < len(words):
            word = words[at]
            if word in ("-s", "-N", "-i"):
                at += 1
                continue
            if word in ("-X", "-d", "-H", "-o", "--json"):
                value = words[at + 1]
                if word == "-o":
                    self.saves = True
                elif word == "-X":
                    self.method = value
                elif word == "-H":
                    name, _, text = value.partition(":")
                    self.headers[name] = text.strip()
                else:
                    self.body = (here_document if value == "@-" else value).encode()
                    if word == "--json":
                        self.headers |= dict.fromkeys(("Content-Type", "Accept"), "application/json")
                at += 2
                continue
            assert not word.startswith("-"), f"this test knows no {word}"
            url = word
            at += 1
        self.url = url
        self.method = self.method or ("GET" if self.body is None else "POST")


def examples(text: str) -> list[Example]:
    """The curl lines of every console block, with what is shown below each; a backslash continues a line."""
    found: list[Example] = []
    for block in BLOCK.findall(text):
        for part in re.split(r"^\$ ", block.replace("\\\n", " "), flags=re.MULTILINE):
            command = COMMAND.match(part)[0]
            if command.startswith("curl "):
                found.append(Example(command, part.removeprefix(command).strip()))
    return found


@asynccontextmanager
async def nodes() -> AsyncIterator[dict[int, str]]:
    """Start the page's nodes with empty stores, and yield the real address for each port that the page uses."""
    async with AsyncExitStack() as stack:
        urls: dict[int, str] = {}
        for node_id, port in NODES.items():
            (urls[port],) = free_urls(1)
            await stack.enter_async_context(open_raft(node_id, storage="memory:", network=urls[port]))
        (urls[CLASS_PORT],) = free_urls(1)
        raft = await stack.enter_async_context(
            open_raft("n1", storage="memory:", network=urls[CLASS_PORT], state_machine=Inventory)
        )
        await raft.initialize({"n1": Node(urls[CLASS_PORT])})
        yield urls


async def run(
    example: Example, urls: dict[int, str], http: aiohttp.ClientSession, variables: dict[str, str]
) -> tuple[int, str]:
    """Send the example's request, and return the status and text of the response. Of an event stream, only the first
    events are read."""

    def real(text: str) -> str:
        for port, url in urls.items():
            text = text.replace(f"http://127.0.0.1:{port}", url)
        return re.sub(r"\$([A-Z]+)", lambda found: variables[found[1]], text)

    headers = {name: real(value) for name, value in example.headers.items()}
    if example.body is not None:
        headers.setdefault("Content-Type", "application/x-www-form-urlencoded")
    body = None if example.body is None else real(example.body.decode()).encode()
    url = URL(real(example.url), encoded=True)
    async with http.request(example.method or "GET", url, headers=headers, data=body) as response:
        if example.saves:
            return response.status, f"{len(await response.read())} bytes"
        if response.content_type != "text/event-stream":
            return response.status, await response.text()
        text = ""
        while text.count("\n\n") < STREAM_EVENTS:
            text += (await response.content.readany()).decode()
        return response.status, "\n\n".join(text.split("\n\n")[:STREAM_EVENTS])


def variables_in(text: str) -> dict[str, str]:
    """The values that a response gives to the page's shell variables."""
    return {name: found[1] for name, pattern in VARIABLES.items() if (found := re.search(pattern, text))}


async def show() -> None:
    async with nodes() as urls, aiohttp.ClientSession() as http:
        variables: dict[str, str] = {}
        for example in examples(PAGE.read_text()):
            status, text = await run(example, urls, http, variables)
            variables |= variables_in(text)
            for port, url in urls.items():
                text = text.replace(url, f"http://127.0.0.1:{port}")
            print(f"$ {example.command}\n[{status}] {text.strip()[:700]}\n")


if __name__ == "__main__":
    asyncio.run(show())
