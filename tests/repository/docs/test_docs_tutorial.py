"""The tutorial is followed as it is written, apart from its ports and its installation."""

import os
import re
import signal
import subprocess
import sys
import textwrap
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from test_docs_console import FENCE, ROOT, free_ports

PAGE = (ROOT / "docs/start/tutorial.md").read_text()
SOURCES = {path.name: path.read_text() for path in (ROOT / "docs/examples/boxoffice").glob("*.py")}
PORTS = ("7401", "7402", "7403", "7501", "8000")
KEEP_RUNNING = ("python -m boxoffice", "copy node run")


def test_the_excerpts_are_from_the_application():
    source = "".join(SOURCES.values())
    excerpts = [block for language, block in FENCE.findall(PAGE) if language == "py"]
    assert excerpts
    for excerpt in excerpts:
        assert excerpt in source or textwrap.indent(excerpt, "    ") in source


def shows(output, expected):
    return re.search(".*".join(map(re.escape, expected.strip().split("…"))), output)


@contextmanager
def in_a_terminal(script, expected, log, **options):
    """Run ``script`` until it shows ``expected``, and press Ctrl-C at the end."""
    with log.open("w") as output:
        process = subprocess.Popen(
            ["env", "--default-signal=INT", "bash", "-c", script],
            stdout=output,
            stderr=output,
            start_new_session=True,
            **options,
        )
    try:
        deadline = time.monotonic() + 60
        while not shows(log.read_text(), expected):
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)  # polls a real process
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGINT)
        process.wait(60)
    assert "Traceback" not in log.read_text(), log.read_text()


@pytest.mark.frameworks
@pytest.mark.short
@pytest.mark.timeout(300)
def test_every_step_gives_what_the_page_shows(tmp_path):
    pytest.importorskip("fastapi")
    first = free_ports(len(PORTS))

    def with_free_ports(text):
        return re.sub("|".join(PORTS), lambda port: str(first + PORTS.index(port[0])), text)

    (package := tmp_path / "boxoffice").mkdir()
    for name, source in SOURCES.items():
        (package / name).write_text(with_free_ports(source))
    options = {"cwd": tmp_path, "env": {"HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}}
    definitions = ""
    with ExitStack() as terminals:
        for language, block in FENCE.findall(with_free_ports(PAGE))[1:]:
            if language == "diff":
                old, new = (line[1:] for line in block.splitlines())
                (package / "office.py").write_text(SOURCES["office.py"].replace(old, new))
            for step in re.split(r"(?m)^\$ ", block)[1:]:
                line, _, expected = step.partition("\n")
                if "() {" in line or line.startswith("export "):
                    definitions += line + "\n"
                elif line in KEEP_RUNNING:
                    log = tmp_path / f"{line.split()[0]}.log"
                    terminals.enter_context(in_a_terminal(definitions + line, expected, log, **options))
                else:
                    done = subprocess.run(
                        ["bash", "-ec", definitions + line], capture_output=True, text=True, **options
                    )
                    assert done.returncode == 0, (line, done.stdout, done.stderr)
                    assert shows(done.stdout, expected), (line, done.stdout)
    assert "ticket for seat 'A1'" in (tmp_path / "python.log").read_text()
    assert subprocess.run(["raftkit", "status"], capture_output=True, **options).returncode, "the nodes have stopped"
