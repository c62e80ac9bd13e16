"""Runs the console blocks of a page. A folder stands in for each machine, and real nodes run on local ports.

The paragraph before a block says where it is typed: "on each machine", "on n2"; else it is where ``raftkit node init``
ran. ``install.sh`` and the programs of ``stand_ins.py`` are stand-ins, which install only an application's wheel.
"""

import os
import re
import signal
import subprocess
import sys
import textwrap
import zipfile
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType

from raftkit_core.testing.ports import free_ports
from repository.docs import stand_ins

DOCS = Path(__file__).resolve().parents[3] / "docs"
BLOCK = re.compile(r"^(?P<indent> *)```console\n(?P<body>.*?)^(?P=indent)```$", re.DOTALL | re.MULTILINE)
PLACE = re.compile(r"\bon (each machine|n\d)\b", re.IGNORECASE)
INSTALLS = ("umask 022 && /opt/raftkit/bin/pip ",)
PROGRAM = Path(sys.executable).with_name("raftkit")


def write_own_wheels(folder: Path) -> None:
    """Write empty wheels with raftkit's names. The machines run this checkout instead."""
    folder.mkdir(parents=True, exist_ok=True)
    for name in ("core", "sqlite", "redis", "http", "cli"):
        zipfile.ZipFile(folder / f"raftkit_{name}-1-py3-none-any.whl", "w").close()


def section(page: str, title: str | None = None) -> str:
    """The text of a page, or of its section ``## title`` or ``### title``."""
    text = (DOCS / page).read_text()
    if title is None:
        return text
    heading = re.search(rf"\n(###?) {re.escape(title)}\n", text)
    assert heading, f"{page} has no section {title!r}"
    return re.split(rf"\n(?:##|{heading[1]}) ", text[heading.end() :])[0]


def without(page: str, *titles: str) -> str:
    """The text of a page, without the bodies of these sections."""
    text = section(page)
    for title in titles:
        text = text.replace(section(page, title), "")
    return text


def commands(text: str) -> Iterator[tuple[str, str]]:
    """Yield each command of the console blocks in ``text``, and where it is typed."""
    for block in BLOCK.finditer(text):
        paragraph = text[: block.start()].rstrip().rpartition("\n\n")[2]
        places = PLACE.findall(" ".join(paragraph.split()))
        for line in textwrap.dedent(block["body"]).replace("\\\n", " ").splitlines():
            if line.startswith("$ "):
                yield line[2:], places[-1] if places else ""


class Machines:
    """Simulated machines below ``root``. ``admin`` is the administrator's working folder, and ``homes`` has the folder
    that stands in for /var/lib/raftkit of each machine."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.enter: list[str] = []
        """The command that enters the network of the workstation."""
        self.admin = root / "admin"
        write_own_wheels(self.admin / "dist")
        stand_ins.write_programs(root / "bin")
        self.homes = {f"n{number}": root / f"10.0.0.{number}/var/lib/raftkit" for number in range(1, 6)}
        for home in self.homes.values():
            home.parent.mkdir(parents=True)
            (home.parents[2] / stand_ins.UNITS).mkdir(parents=True)
        self.web_port, *ports = free_ports(1 + len(self.homes))
        self._ports = dict(zip(self.homes, ports, strict=True))
        self.environment = os.environ | {
            "MACHINES": str(root),
            "RAFTKIT_CONFIG_DIR": str(root / "config"),
            "PATH": f"{root / 'bin'}:{PROGRAM.parent}:{os.environ['PATH']}",
            "UVICORN_PORT": str(self.web_port),
        }

    def __enter__(self) -> Machines:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        for log in self._root.glob("10.*/*.log"):
            stand_ins.stop(log, signal.SIGKILL)

    def read(self, text: str) -> None:
        """Type every command of the console blocks in ``text``, in order. Raises: AssertionError for one that fails."""
        for line, place in commands(text):
            if line.startswith(INSTALLS):
                continue
            nodes = [node for node in self.homes if self.homes[node].exists()] if place == "each machine" else [place]
            for node in nodes:
                done = self.run(line, node)
                assert done.returncode == 0, f"{node} $ {line}\n{done.stdout}\n{self.logs()}"

    def run(self, line: str, node: str = "") -> subprocess.CompletedProcess[str]:
        shell = ["ssh", f"root@10.0.0.{node[1:]}", "cd /var/lib/raftkit;"] if node else ["bash", "-ec"]
        return subprocess.run(
            [*self.enter, *shell, line if "deploy.sh" in line else self.here(line)],
            cwd=self.admin,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=300,
            check=False,
        )

    def here(self, text: str) -> str:
        """Return ``text`` with the page's addresses replaced by loopback addresses, except those of ssh and scp."""
        text = text.replace(":8000", f":{self.web_port}")
        text = re.sub(r"--host 10\.0\.0\.\d", "--host 127.0.0.1", text)
        for name, port in self._ports.items():
            text = re.sub(rf"(?<!@)10\.0\.0\.{name[1:]}(:7401)?", f"127.0.0.1:{port}", text)
        return text

    def logs(self) -> str:
        return "\n".join(log.read_text() for log in sorted(self._root.glob("10.*/*.log")))


class NetworkedMachines(Machines):
    """Each machine has a namespace of ``network``, with the given ``families`` of IP. ``host`` is its address on the
    pages, with a field for its number."""

    def __init__(self, root: Path, network, families: tuple[int, ...], host: str = "n{}.corp.test") -> None:
        super().__init__(root)
        self._host = host
        (root / "hosts").write_text(network.use_families(*families))
        # ip netns exec gives its command mounts of its own.
        self.enter = [*network.inside(), "sh", "-ec", 'mount --bind "$0" /etc/hosts; exec "$@"', str(root / "hosts")]
        self.environment |= {f"ENTER_{name[1:]}": " ".join(network.inside(name)) for name in network.names}

    def here(self, text: str) -> str:
        text = text.replace(":8000", f":{self.web_port}")
        return re.sub(r"(?<!@)10\.0\.0\.(\d)", lambda found: self._host.format(found[1]), text)
