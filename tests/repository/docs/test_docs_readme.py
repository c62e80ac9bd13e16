"""The README's commands do what it shows. ``tests/cli/test_cli_demo.py`` checks the demo's verdict."""

import subprocess
import sys
from pathlib import Path

import pytest
from neighbouring_ports import base_port

from repository.docs.test_docs_console import CONSOLE, FENCE, ROOT

README = (ROOT / "README.md").read_text()
FIRST, INSTALL, SESSION = CONSOLE.findall(README)


def steps(block):
    return [step.partition("\n")[::2] for step in block.split("$ ")[1:]]


def test_the_first_two_commands_run_the_demo_and_the_tests():
    assert [line.partition("#")[0].strip() for line, _ in steps(FIRST)] == ["make demo", "make test"]


def test_the_install_commands_are_those_of_the_install_page():
    assert CONSOLE.findall((ROOT / "docs/install.md").read_text())[0] == INSTALL


@pytest.mark.process
@pytest.mark.timeout(180)
def test_the_class_survives_a_killed_node(tmp_path):
    (tmp_path / "counter.py").write_text(dict(FENCE.findall(README))["python"])
    environment = {"HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
    options = {"cwd": tmp_path, "env": environment, "capture_output": True, "text": True, "timeout": 60}
    try:
        for line, expected in steps(SESSION.replace("local up", f"local up --base-port {base_port(3)}")):
            done = subprocess.run(["bash", "-c", line], **options)
            assert done.returncode == 0, (line, done.stdout, done.stderr)
            assert expected in ("", done.stdout), line
    finally:
        subprocess.run(["raftkit", "local", "down", "--dir", "data"], **options)
