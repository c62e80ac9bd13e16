"""Runs a program of a page in a folder that holds the modules it imports."""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftkit_core.testing.ports import free_ports

ADDRESS = re.compile(r"127\.0\.0\.1:(\d+)")
LIMIT_SECONDS = 150


def with_free_ports(program: str) -> str:
    """Return ``program`` with the port of every ``127.0.0.1:PORT`` replaced by a free port. The pages' machines
    get such addresses too."""
    program = re.sub(r"10\.0\.0\.(\d):7401", r"127.0.0.1:740\1", program)
    used = sorted(set(ADDRESS.findall(program)))
    free = dict(zip(used, free_ports(len(used)), strict=True))
    return ADDRESS.sub(lambda found: f"127.0.0.1:{free[found[1]]}", program)


def install_pytest_asyncio(folder: Path) -> None:
    """It is not installed in the environment, where it would affect every pytest run."""
    if shutil.which("uv") is None:
        pytest.skip("needs uv on PATH")
    installing = ["uv", "pip", "install", "--quiet", "--no-deps", "--target", folder, "pytest-asyncio==1.5.0"]
    subprocess.run(installing, check=True, timeout=LIMIT_SECONDS)


def command(program: str, folder: Path, *arguments: str) -> tuple[list[str], dict[str, Any]]:
    """Writes the program; gives the command that runs it, and the options of its process."""
    (folder / "program.py").write_text(program)
    runner = ["-m", "pytest", "-q", "-p", "no:cacheprovider"] if "def test_" in program else []
    environment = {"PATH": "/usr/bin:/bin", "HOME": str(folder), "PYTHONPATH": str(folder)}
    environment["RAFTKIT_SECRET"] = "0123456789abcdef" * 4
    words = [sys.executable, "-W", "error", *runner, "program.py", *arguments]
    return words, {"cwd": folder, "text": True, "env": environment}


def run(program: str, folder: Path) -> str:
    words, options = command(program, folder)
    done = subprocess.run(words, capture_output=True, timeout=LIMIT_SECONDS, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


NODE = """
import asyncio
from inventory import Inventory
from raftkit_core import Node, open_raft

async def main():
    node = Node("http://127.0.0.1:7401")
    network = "http://127.0.0.1:7401"
    choices = {"storage": "memory:", "state_machine": MACHINE, "initial_cluster": {"n1": node}}
    async with open_raft("n1", network=network, **choices) as raft:
        await raft.wait(60).any_leader()
        print("n1 serves", flush=True)
        await raft.stopped()

asyncio.run(main())
"""


def run_beside_a_node(program: str, folder: Path) -> None:
    """Run ``program``, a client of port 7401, against a node that runs the state machine that the program uses."""
    machine = "Inventory" if "Inventory" in program else '"import:rooms:Rooms"' if "Rooms" in program else '"kv"'
    node, program = with_free_ports(NODE.replace("MACHINE", machine) + "# ---\n" + program).split("# ---\n")
    words, options = command(node, folder)
    with subprocess.Popen(words, stdout=subprocess.PIPE, **options) as serving:
        try:
            assert serving.stdout is not None
            assert serving.stdout.readline() == "n1 serves\n"
            run(program, folder)
        finally:
            serving.terminate()


def run_three(program: str, folder: Path) -> list[str]:
    """Run ``program`` three times, as nodes n1, n2 and n3. Each process prints a line when it serves, and runs until it
    is stopped. Return these lines."""
    words, options = command(program, folder)
    running = []
    lines = []
    try:
        for node in ("n1", "n2", "n3"):
            with (folder / f"{node}.log").open("w") as log:
                running.append(subprocess.Popen([*words, node], stdout=subprocess.PIPE, stderr=log, **options))
        for node, process in zip(("n1", "n2", "n3"), running, strict=True):
            assert process.stdout is not None
            lines.append(process.stdout.readline())
            assert lines[-1].startswith(f"{node} "), (folder / f"{node}.log").read_text()
    finally:
        for process in running:
            process.terminate()
        for process in running:
            process.communicate(timeout=30)
    return lines


def run_as_described(program: str, folder: Path) -> None:
    """Run ``program`` in the way that it needs: as three nodes, as a client of a node, or alone."""
    if "sys.argv[1]" in program:
        run_three(with_free_ports(program), folder)
    elif "Client(" in program and "open_raft(" not in program:
        run_beside_a_node(program, folder)
    else:
        run(with_free_ports(program), folder)
