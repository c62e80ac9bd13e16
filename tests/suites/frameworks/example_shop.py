"""Runs the examples of docs/guides/web-frameworks.md on free ports."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from waiting import until

from raftkit_core.testing.ports import free_ports

PAGE = Path(__file__).parents[3] / "docs/guides/web-frameworks.md"
INVENTORY = Path(__file__).parents[3] / "docs/guides/state-machines.md"
EXAMPLES = Path(__file__).parents[3] / "docs/examples/frameworks"
SAVED = re.compile(r"[Ss]ave\s+this\s+as\s+`(\w+\.py)`:\n\n```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
COMMAND = re.compile(r"^\$ (.*)", re.MULTILINE)
PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
PORTS = (7400, 7401, 7402, 7403, 8000, 8001, 8080, 6379)

NODE = """
import asyncio
from inventory import Inventory
from raftkit_core import Node, open_raft

async def main():
    node = Node("http://127.0.0.1:7402")  # the first address of the examples stays down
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
        self._ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
        for page in (PAGE, INVENTORY):
            for name, text in SAVED.findall(page.read_text()):
                (folder / name).write_text(self.here(text))
        for example in EXAMPLES.glob("*.py"):
            (folder / example.name).write_text(self.here(example.read_text()))
        (folder / "node.py").write_text(self.here(NODE))

    def here(self, text: str) -> str:
        for port, free in self._ports.items():
            text = re.sub(rf"\b{port}\b", str(free), text)
        return text

    @contextmanager
    def running(self, command: str, name: str | None = None) -> Iterator[subprocess.Popen[str]]:
        words = [self.here(word) for word in shlex.split(command)]
        words[0] = installed(words[0])
        log = self.folder / f"{name or words[-1]}.log"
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
        # Debian's uWSGI embeds the system's Python, which does not know this environment.
        packages = [each for each in sys.path if each.endswith(("site-packages", "src"))]
        return os.environ | {
            "HOME": str(self.folder),
            "PATH": PATH,
            "PYTHONPATH": os.pathsep.join([str(self.folder), *packages]),
        }

    @contextmanager
    def node(self) -> Iterator[subprocess.Popen[str]]:
        with self.running("python node.py") as process:
            until(lambda: "ready" in (self.folder / "node.py.log").read_text())
            yield process

    def ask(self, method: str, path: str, port: int = 8000) -> tuple[int, Any]:
        connection = HTTPConnection("127.0.0.1", self._ports[port], timeout=30)
        try:
            connection.request(method, path)
            answer = connection.getresponse()
            body = answer.read()
            return answer.status, json.loads(body) if "json" in answer.getheader("Content-Type", "") else {"page": body}
        finally:
            connection.close()

    def serves(self, port: int = 8000) -> bool:
        try:
            self.ask("GET", "/", port)
        except ConnectionRefusedError:
            return False
        return True


def installed(program: str) -> str:
    """Return the path of ``program``, or skip the test."""
    return shutil.which(program, path=PATH) or pytest.skip(f"{program} is not installed")


def typed(program: str) -> str:
    """Return the first command of the page that names ``program``."""
    return next(line for line in COMMAND.findall(PAGE.read_text().replace("\\\n", "")) if program in line)
