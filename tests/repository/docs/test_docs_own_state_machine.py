"""The commands of ``docs/plugins/state-machine.md`` run as they are written."""

import json
import os
import re
import shlex
import subprocess
import sys
import textwrap
from contextlib import ExitStack
from pathlib import Path

import pytest
from neighbouring_ports import base_port
from waiting import until

from raftkit_core.testing.ports import free_ports

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

PAGE = Path(__file__).resolve().parents[3] / "docs/plugins/state-machine.md"
FENCE = re.compile(r"^( *)```(\w+)\n(.*?)^\1```$", re.DOTALL | re.MULTILINE)
LOADS_A_FILE = """
        if os.path.exists("old.json"):
            self.rooms = msgspec.json.decode(pathlib.Path("old.json").read_bytes(), type=self.state_type)
"""


class Reader:
    """Has saved the page's files in ``folder``, and types its commands there."""

    def __init__(self, folder, stack):
        self.folder, self.stack, self.base = folder, stack, base_port(3)
        ports = dict(zip((7404, 7410, 7411, 7412), free_ports(4), strict=True))
        self.ports = ports | {7401 + n: self.base + n for n in range(3)}
        self.text = re.sub(r"(?<=:)74\d\d\b", lambda port: str(self.ports[int(port[0])]), PAGE.read_text())
        self.background = []
        self.environment = os.environ | {"RAFTKIT_CONFIG_DIR": str(folder / "config"), "PYTHONPATH": "."}
        self.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        programs = [body for _, language, body in FENCE.findall(self.text) if language in ("python", "py")]
        for name, body in zip(("rooms.py", "visit.py", "test_rooms.py"), programs, strict=True):
            (folder / name).write_text(body)

    def steps(self, begin, end="\0"):
        """Each command between two headings, with the output that the page shows."""
        part = self.text.partition(begin)[2].partition(end)[0]
        typed = "".join(textwrap.dedent(body) for _, language, body in FENCE.findall(part) if language == "console")
        typed = typed.replace("\\\n", "")
        return [step.partition("\n")[::2] for step in f"\n{typed}".split("\n$ ")[1:] if not step.startswith("export")]

    def run(self, line, code=0):
        words, options = shlex.split(line), {"cwd": self.folder, "env": self.environment}
        if words[-1] == "&":
            log = self.folder / f"background-{len(self.background)}.log"
            with log.open("w") as file:
                process = self.stack.enter_context(subprocess.Popen(words[:-1], stdout=file, stderr=file, **options))
            self.stack.callback(process.terminate)
            self.background.append(process)
            until(lambda: " ready: " in log.read_text(), f"the start of {line}")
            return ""
        if words[1:3] == ["local", "up"]:
            words += ["--base-port", str(self.base)]
            self.stack.callback(self.run, "raftkit local down")
        done = subprocess.run(words, capture_output=True, text=True, timeout=120, **options)
        assert code in (None, done.returncode), f"{line}\n{done.stdout}\n{done.stderr}"
        return done.stdout + done.stderr

    def who(self, port):
        body = shlex.quote('{"query": {"room": "hall"}}')
        found = self.run(f"curl -s -H 'Content-Type: application/json' -d {body} 127.0.0.1:{self.ports[port]}/v1/read")
        return json.loads(found)["data"]["result"]

    def give_old_data(self):
        """Make the next node that starts find data."""
        source = (self.folder / "rooms.py").read_text()
        source = source.replace("        self.rooms = {}\n", f"        self.rooms = {{}}{LOADS_A_FILE}")
        (self.folder / "rooms.py").write_text(f"import os, pathlib\n{source}")
        (self.folder / "old.json").write_text('{"hall": ["eve"]}')


@pytest.fixture
def reader(tmp_path):
    with ExitStack() as stack:
        yield Reader(tmp_path, stack)


def test_three_nodes_a_client_a_restart_and_a_fourth_node(reader):
    for line, shown in reader.steps("## Run three nodes", "## Test it"):
        assert shown.strip() in reader.run(line)
    assert reader.who(7404) == ["ada", "bob", "cy"]


def test_the_kit_passes(reader):
    assert " passed" in reader.run("pytest -q -p no:cacheprovider test_rooms.py")


def restore(reader, steps):
    (reader.folder / "old.json").unlink(missing_ok=True)
    for process in reader.background:
        process.terminate()
        process.wait(60)
    for line, _ in steps:
        reader.run(line)
    assert reader.who(7412) == ["eve"]
    assert "healthy" in reader.run(f"raftkit -e 127.0.0.1:{reader.ports[7411]} status --digest")


def test_a_cluster_starts_from_existing_data(reader):
    reader.give_old_data()
    steps = reader.steps("## Start from existing data")
    for line, _ in steps[:2]:
        reader.run(line)
    restore(reader, steps[2:])


def test_who_skips_that_is_told_the_cause_and_keeps_the_data(reader):
    reader.give_old_data()
    urls = {f"m{n + 1}": f"http://127.0.0.1:{reader.base + n}" for n in range(3)}
    members = ",".join(map("=".join, urls.items()))
    for name, url in urls.items():
        options = f"--network {url} --initial-cluster {members} --state-machine import:rooms:Rooms"
        reader.run(f"raftkit node run --id {name} {options} &")
        (reader.folder / "old.json").unlink(missing_ok=True)
    status = f"raftkit -e {urls['m2']} status"
    until(lambda: "differs from the majority" in reader.run(status, code=None), "the alarm")
    said = " ".join(reader.run(status, code=5).split())
    assert "m1 started with other data than m2 m3" in said
    assert '"Start from existing data"' in said
    assert "replace its data" not in said
    reader.run(f"raftkit -e {urls['m2']} snapshot save seed.snapshot --stale --node m1")
    restore(reader, reader.steps("## Start from existing data")[2:])
