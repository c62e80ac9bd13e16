"""Runs the console blocks of a page. A folder stands in for each machine, and real nodes run on local ports.

The paragraph before a block says where it is typed: "on each machine", "on n2"; else it is where ``raftkit node init``
ran. ``systemctl``, ``install.sh`` and ``scp`` are stand-ins; what a page does to install software is left out.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType

from raftkit_core.testing.ports import free_ports

DOCS = Path(__file__).resolve().parents[3] / "docs"
BLOCK = re.compile(r"^(?P<indent> *)```console\n(?P<body>.*?)^(?P=indent)```$", re.DOTALL | re.MULTILINE)
PLACE = re.compile(r"\bon (each machine|n\d)\b", re.IGNORECASE)
INSTALLS = ("umask 022 && /opt/raftkit/bin/pip ", "chown ")
HOME = "/var/lib/raftkit"
PROGRAM = Path(sys.executable).with_name("raftkit")
PATIENT = '\n[raft]\nelection_timeout_min_ms = "2s"\nelection_timeout_max_ms = "3s"\n'
"""Added to each node's settings, so that a loaded machine causes no elections."""
SCP = """#!/bin/bash
source=${@: -2:1} target=${@: -1}
host=${target%%:*}
exec cp -r "$source" "MACHINES/machine-${host##*.}${target#*:/var/lib/raftkit}"
"""


def section(page: str, title: str | None = None) -> str:
    """The text of a page, or of one of its sections."""
    text = (DOCS / page).read_text()
    if title is None:
        return text
    return text.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def commands(text: str) -> Iterator[tuple[str, str]]:
    """Yield each command of the console blocks in ``text``, and where it is typed."""
    for block in BLOCK.finditer(text):
        paragraph = text[: block.start()].rstrip().rpartition("\n\n")[2]
        places = PLACE.findall(" ".join(paragraph.split()))
        for line in textwrap.dedent(block["body"]).replace("\\\n", " ").splitlines():
            if line.startswith("$ "):
                yield line[2:], places[-1] if places else ""


class Machines:
    """Simulated machines. ``root`` is the administrator's working folder. Each machine has a subfolder that stands in
    for its /var/lib/raftkit."""

    def __init__(self, root: Path) -> None:
        self.admin = root / "admin"
        (self.admin / "dist").mkdir(parents=True)
        programs = root / "bin"
        programs.mkdir()
        (programs / "scp").write_text(SCP.replace("MACHINES", str(root)))
        (programs / "scp").chmod(0o755)
        self.homes = {f"n{number}": root / f"machine-{number}" for number in range(1, 6)}
        self._ports = dict(zip(self.homes, free_ports(len(self.homes)), strict=True))
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKIT_")}
        self._environment |= {
            "RAFTKIT_CONFIG_DIR": str(root / "config"),
            "PATH": f"{programs}:{PROGRAM.parent}:{os.environ['PATH']}",
        }

    def __enter__(self) -> Machines:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        for node in list(self._nodes):
            self._stop(node)

    def read(self, text: str) -> None:
        """Type every command of the console blocks in ``text``, in order. Raises: AssertionError for one that fails."""
        for line, place in commands(text):
            if not line.startswith(INSTALLS):
                self._type(line, place)

    def _type(self, line: str, place: str) -> None:
        nodes = [node for node in self.homes if self.homes[node].exists()] if place == "each machine" else [place]
        for node in nodes:
            if line.startswith("systemctl "):
                self._systemctl(shlex.split(line)[1], node)
            elif line.startswith(f"sh {HOME}/install.sh"):
                assert (self.homes[node] / "install.sh").exists()
                with (self.homes[node] / "raftkit.toml").open("a") as settings:
                    settings.write(PATIENT)
                self._start(node)
            else:
                self._run(line, node)

    def _run(self, line: str, node: str) -> None:
        home = self.homes.get(node, self.admin)
        typed = line if "scp " in line else self._here(line.replace(HOME, str(home)))
        done = subprocess.run(
            ["bash", "-c", typed],
            cwd=home,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=180,
            check=False,
        )
        assert done.returncode == 0, f"{node} $ {line}\n{done.stdout}\n{done.stderr}\n{self.logs()}"

    def _here(self, line: str) -> str:
        """Return ``line`` with the page's addresses replaced by the nodes' real loopback addresses."""
        line = re.sub(r"--host 10\.0\.0\.\d", "--host 127.0.0.1", line)
        for name, port in self._ports.items():
            line = re.sub(rf"10\.0\.0\.{name[1:]}(:7401)?", f"127.0.0.1:{port}", line)
        return line

    def _systemctl(self, verb: str, node: str) -> None:
        if verb in ("stop", "restart", "disable"):
            self._stop(node)
        if verb in ("start", "restart", "enable"):
            self._start(node)

    def _start(self, node: str) -> None:
        """Start ``node`` and wait until it listens, as systemd does for a service with ``Type=notify``."""
        with self._log(node).open("wb") as log:
            self._nodes[node] = subprocess.Popen(
                [PROGRAM, "node", "run", "-c", "raftkit.toml"],
                cwd=self.homes[node],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        end = time.monotonic() + 60
        while f"{node} ready: " not in self._log(node).read_text():
            assert self._nodes[node].poll() is None, self.logs()
            assert time.monotonic() < end, self.logs()
            time.sleep(0.1)

    def _stop(self, node: str) -> None:
        process = self._nodes.pop(node)
        process.terminate()
        process.wait(30)

    def _log(self, node: str) -> Path:
        return self.homes[node].with_suffix(".log")

    def logs(self) -> str:
        return "\n".join(log.read_text() for log in sorted(self.admin.parent.glob("*.log")))
