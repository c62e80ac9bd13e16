"""Real programs end in every usual way, and start again with an edited method. Run with ``-m process``."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftkit_core.errors import Unreachable
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

RAFTKIT = str(Path(sys.executable).with_name("raftkit"))
GREETER = """
from raftkit_core import Replicated, command, query

class Greeter(Replicated, run_on="all"):
    said: list[str]

    @command
    def greet(self) -> None:
        self.said.append({word!r})
        if self.timer_due_ms("again") is None:
            self.every(ms=50, key="again").greet()

    @query
    def words(self) -> list[str]:
        return list(dict.fromkeys(self.said))
"""
HEAD = """
import asyncio, sys, time
from greeter import Greeter
from raftkit_core import Node, open_raft

url = sys.argv[1]
node = open_raft("n1", storage="sqlite:raft.db", network=url, state_machine=Greeter, initial_cluster={"n1": Node(url)})
"""
PROGRAMS = {
    "with": "with node:\n    sys.stdin.read()",
    "at exit": "raft = node.result()\nsys.stdin.read()",
    "async with": "async def main():\n    async with node:\n        await asyncio.sleep(999)\nasyncio.run(main())",
    "await": "async def main():\n    await node\n    await asyncio.sleep(999)\nasyncio.run(main())",
}


@contextmanager
def running(folder, word, *command):
    (folder / "greeter.py").write_text(GREETER.format(word=word))
    env = os.environ | {"PYTHONPATH": str(folder), "PYTHONDONTWRITEBYTECODE": "1", "RAFTKIT_CONFIG_DIR": str(folder)}
    with (
        (folder / "log").open("ab") as log,
        subprocess.Popen(command, cwd=folder, env=env, stdin=subprocess.PIPE, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


async def greet(urls):
    """Greet once the nodes are up, and return all words so far."""
    async with asyncio.timeout(90), Client(urls, timeout=30) as client:
        while True:
            try:
                await client.call_command("greet", {})
                return await client.call_query("words", {})
            except Unreachable:
                await asyncio.sleep(0.1)


def command_of(program, url):
    if program == "node run":
        flags = ["--network", url, "--initial-cluster", f"n1={url}", "--state-machine", "import:greeter:Greeter"]
        return [RAFTKIT, "node", "run", "--id", "n1", *flags]
    return [sys.executable, "-c", HEAD + PROGRAMS[program], url]


@pytest.mark.parametrize(
    ("program", "end"),
    [
        *((program, end) for program in ("with", "at exit") for end in (None, signal.SIGINT, signal.SIGTERM)),
        *((program, end) for program in ("async with", "node run") for end in (signal.SIGINT, signal.SIGTERM)),
        ("await", signal.SIGTERM),
    ],
)
async def test_an_edit_starts_after_an_orderly_end(tmp_path, program, end):
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    with running(tmp_path, "hello", *command_of(program, url)) as process:
        await greet([url])
        process.stdin.close() if end is None else process.send_signal(end)
        process.wait(30)
    with running(tmp_path, "hi", *command_of(program, url)):
        assert await greet([url]) == ["hello", "hi"]


async def test_after_a_kill_an_edit_is_refused_until_the_earlier_code_has_stopped_once(tmp_path):
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    command = command_of("node run", url)
    with running(tmp_path, "hello", *command):
        await greet([url])
    with running(tmp_path, "hi", *command) as process:
        assert process.wait(60) == 10
    assert "REPLAY_DIFFERS" in (tmp_path / "log").read_text()
    with running(tmp_path, "hello", *command) as process:
        await greet([url])
        process.terminate()
        process.wait(30)
    with running(tmp_path, "hi", *command):
        assert await greet([url]) == ["hello", "hi"]


async def test_three_nodes_start_with_an_edit_after_one_command(tmp_path):
    urls = {f"n{number}": f"http://127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    members = ",".join(f"{name}={url}" for name, url in urls.items())

    def start(stack, word):
        flags = ["--initial-cluster", members, "--state-machine", "import:greeter:Greeter"]
        commands = [[RAFTKIT, "node", "run", "--id", name, "--network", url, *flags] for name, url in urls.items()]
        return [stack.enter_context(running(tmp_path, word, *command)) for command in commands]

    def raftkit(*arguments):
        env = os.environ | {"RAFTKIT_CONFIG_DIR": str(tmp_path)}
        return subprocess.run([RAFTKIT, "-e", urls["n2"], *arguments], capture_output=True, text=True, env=env).stdout

    with ExitStack() as stack:
        first, *_ = start(stack, "hello")
        await greet(list(urls.values()))
        assert json.loads(raftkit("cluster", "prepare-edit", "--json"))["data"]["nodes"] == list(urls)
        assert "n1 has paused commands for an edit" in raftkit("status")
        first.terminate()  # the others go on for a while, and are then killed
        first.wait(30)
        await asyncio.sleep(1)
    with ExitStack() as stack:
        start(stack, "hi")
        for url in urls.values():
            assert await greet([url]) == ["hello", "hi"]
        assert "healthy" in raftkit("status")
