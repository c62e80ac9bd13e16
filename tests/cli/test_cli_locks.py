"""``raftkit lock`` and ``raftkit elect``: the command runs under the lock, and never longer."""

import asyncio
import json
import os
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from raftkit_cli.locks.command import LockedCommand
from raftkit_core import Node, open_raft
from raftkit_core.errors import WaitTimeout
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.testing.ports import free_urls
from raftkit_http import SyncClient

pytestmark = pytest.mark.slow

PYTHON = sys.executable


@pytest.mark.parametrize("status", [0, 7])
def test_lock_passes_the_fencing_token_to_the_command_and_exits_with_its_status(raftkit: Any, status: int) -> None:
    program = "import os, sys; open('out', 'w').write(os.environ['RAFTKIT_FENCING_TOKEN']); sys.exit(int(sys.argv[1]))"
    words = [PYTHON, "-c", program, str(status)]
    assert raftkit("lock", "report", "--wait", "0", "--", *words).exit_code == status
    assert Path("out").read_text() == "17"
    assert raftkit.cluster.calls[-1] == ("lock", ("report", 0.0))


def test_a_missing_command_and_a_held_lock_are_reported(raftkit: Any) -> None:
    missing = raftkit("lock", "report", "--", "./no-such-program")
    assert missing.exit_code == 2
    assert "./no-such-program cannot be started" in missing.stderr
    raftkit.cluster.failure = WaitTimeout("lock/report is held by another client")
    held = raftkit("lock", "report", "--wait", "0", "--", "true")
    assert held.exit_code != 0
    assert "held by another client" in held.stderr


def test_a_command_is_ended_before_the_lock_can_be_lost(raftkit: Any) -> None:
    raftkit.cluster.held.seconds_left = 2.0
    ended = raftkit("elect", "boss", "--value", "me", "--", "sleep", "600")
    assert ended.exit_code == 8
    assert "boss could not be renewed, so the command was ended" in ended.stderr
    assert raftkit.cluster.calls[-1] == ("elect", ("boss", b"me"))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
@pytest.mark.thorough
async def test_the_children_of_the_command_end_before_the_lock_is_free(tmp_path: Path, number: signal.Signals) -> None:
    (url,) = free_urls(1)
    (tmp_path / "child").write_text("trap 'sleep 0.2; : >cleaned; exit' TERM; echo runs; while :; do sleep 0.1; done")
    async with open_raft("n1", storage="memory:", network=url, initial_cluster={"n1": Node(url)}) as raft:
        await raft.wait(20).any_leader()
        words = [PYTHON, "-m", "raftkit_cli", "-e", url, "lock", "report", "--"]
        words += ["sh", "-c", "trap : TERM; sleep 0.2; sh child; :"]
        process = await asyncio.create_subprocess_exec(*words, cwd=tmp_path, stdout=asyncio.subprocess.PIPE)
        assert process.stdout is not None
        assert await process.stdout.readline() == b"runs\n"
        assert (await NodeAccess(raft).line("lock/report")).holders
        process.send_signal(number)
        if number != signal.SIGKILL:
            async with raft.lock("report", wait=60):
                assert (tmp_path / "cleaned").exists()
        await process.communicate()  # returns when every process that inherited the pipe has closed it
        assert (tmp_path / "cleaned").exists()
        assert process.returncode == (-9 if number == signal.SIGKILL else 0)


def test_only_list_needs_no_command(raftkit: Any) -> None:
    missing = raftkit("lock", "report")
    assert (missing.exit_code, "COMMAND is missing" in missing.stderr) == (2, True)
    assert raftkit("lock", "list", "--", "true").exit_code == 0
    assert raftkit.cluster.calls[-1] == ("lock", ("list", None))


@pytest.mark.thorough
async def test_list_shows_who_holds_what() -> None:
    (url,) = free_urls(1)

    async def listed(*options: str) -> str:
        words = [PYTHON, "-m", "raftkit_cli", "-e", url, "lock", "list", *options]
        process = await asyncio.create_subprocess_exec(*words, stdout=asyncio.subprocess.PIPE)
        return (await process.communicate())[0].decode()

    async with open_raft("n1", storage="memory:", network=url, initial_cluster={"n1": Node(url)}) as raft:
        await raft.wait(20).any_leader()
        async with raft.elect("boss", b"ann") as term:
            *row, _age, _unit, value = (await listed()).splitlines()[-1].split()
            assert [*row, value] == [
                "elect/boss",
                "holds",
                str(term.session.id),
                socket.gethostname(),
                str(os.getpid()),
                "ann",
            ]
            assert json.loads(await listed("--json"))["data"]["lines"][0]["holders"][0]["token"] == term.token


def test_the_supervisor_kills_a_command_at_its_deadline_without_help_from_raftkit() -> None:
    reading, writing = os.pipe()
    running = LockedCommand(["sh", "-c", "trap '' TERM; sleep 600; :"], os.environ, writing, time.monotonic() + 0.2)
    os.close(writing)
    with open(reading, "rb") as output:
        assert output.read() == b""  # the shell and its child have ended
    running.close(0)
    assert running.status in (-signal.SIGKILL, -signal.SIGTERM)


@pytest.mark.parametrize("verb", ["lock", "elect"])
@pytest.mark.parametrize(
    ("line", "missing"),
    [
        ("report touch ran -v", "--"),
        ("report touch --group default ran", "--"),
        ("report touch ran -- b", "--"),
        ("-- env touch ran", "NAME"),
        ("--wait 0s -- env touch ran", "NAME"),
    ],
)
def test_a_command_that_would_lose_a_word_to_raftkit_is_not_run(raftkit, verb, line, missing):
    done = raftkit(verb, *line.split())
    assert (done.exit_code, os.path.exists("ran")) == (2, False)
    assert f"{missing} is missing before" in done.stderr
    assert f"{verb} NAME [OPTIONS] -- COMMAND" in done.stderr


@pytest.mark.parametrize(
    ("line", "name"), [("report -q true a", "report"), ("report -- true -q", "report"), ("-- -1 true -q", "-1")]
)
def test_a_command_that_keeps_all_its_words_is_run(raftkit, line, name):
    assert raftkit("lock", "--wait", "0s", *line.split()).exit_code == 0
    assert raftkit.cluster.calls[-1] == ("lock", (name, 0.0))


@pytest.mark.thorough
def test_a_shared_lock_runs_beside_readers_but_not_beside_a_writer(raftkit: Any, serving: Any) -> None:
    def status_of(*flags: str) -> int:
        return raftkit("lock", "report", "--wait", "0", *flags, "--", PYTHON, "-c", "", endpoint=url).exit_code

    with serving("kv") as url, SyncClient([url]) as client:
        with client.lock("report", shared=True):
            assert (status_of("--shared"), status_of()) == (0, 124)
            assert "holds, shared" in raftkit("lock", "list", endpoint=url).stdout
        with client.lock("report"):
            assert status_of("--shared") == 124
            assert "shared" not in raftkit("lock", "list", endpoint=url).stdout
