"""The tutorial and its deployment are followed as they are written, apart from addresses and the installation."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from company_ca import issue, issuing_ca
from neighbouring_ports import base_port

from repository.docs import stand_ins
from repository.docs.machines import Machines, NetworkedMachines, commands, section
from repository.docs.test_docs_console import FENCE, ROOT
from suites.faults.namespaces import Namespaces, why_not

PAGE = section("start/tutorial.md") + section("operate/backup.md", "Copy production to a laptop")
PRODUCTION = (
    section("operate/deploy.md", "Build the wheels")
    + re.sub(r"(?m)^   ", "", section("operate/deploy.md", "Set up"))  # its blocks stand in a list
    + section("operate/deploy.md", "Run the web server")
    + section("operate/monitoring.md", "Prometheus")
    + section("operate/deploy.md", "Deploy a release")
    + section("operate/members.md", "Add a node")
)
EXAMPLE = ROOT / "docs/examples/boxoffice"
PORTS = ("7401", "7402", "7403", "7501", "8000")
KEEP_RUNNING = ("python -m boxoffice", "copy node run")
POLLED = ("raftkit status", "raftkit health")


def test_the_excerpts_are_from_the_application():
    source = "".join(path.read_text() for path in EXAMPLE.rglob("*.py"))
    excerpts = [block for language, block in FENCE.findall(PAGE) if language == "py"]
    assert excerpts
    for excerpt in excerpts:
        assert excerpt in source or textwrap.indent(excerpt, "    ") in source


def shows(output, expected):
    return re.search(".*".join(map(re.escape, expected.strip().split("…"))), output)


def steps(block):
    """The commands of a console block, each with the output that the page shows."""
    return [step.partition("\n")[::2] for step in re.split(r"(?m)^\$ ", block.replace("\\\n", ""))[1:]]


def edit(project, diff):
    old, new = (line[1:] for line in diff.splitlines())
    files = (project / "src/boxoffice/office.py", project / "pyproject.toml")
    (file,) = (file for file in files if old in file.read_text())
    file.write_text(file.read_text().replace(old, new))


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
@pytest.mark.timeout(300)
def test_every_step_gives_what_the_page_shows(tmp_path):
    pytest.importorskip("fastapi")
    first = base_port(len(PORTS))

    def with_free_ports(text):
        return re.sub("|".join(PORTS), lambda port: str(first + PORTS.index(port[0])), text)

    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
    for file in tmp_path.rglob("*.py"):
        file.write_text(with_free_ports(file.read_text()))
    options = {"cwd": tmp_path, "env": {"HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}}
    definitions = f"export PYTHONPATH={tmp_path}/src\n"
    with ExitStack() as terminals:
        for language, block in FENCE.findall(with_free_ports(PAGE))[1:]:
            if language == "diff":
                edit(tmp_path, block)
            for line, expected in steps(block):
                if "() {" in line:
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


def test_the_first_booking_in_production_takes_at_most_eight_commands():
    lines = [line for line, _ in commands(PRODUCTION)]
    assert any(line.startswith("curl ") for line in lines[:8])


@pytest.fixture(params=["loopback", "only IPv6, and an intermediate CA"])
def machines(request, tmp_path):
    if request.param == "loopback":
        yield Machines(tmp_path)
        return
    if reason := why_not(drops=False):
        pytest.skip(reason)
    with Namespaces(["n1", "n2", "n3", "n4"], drops=False) as network:
        made, ca = NetworkedMachines(tmp_path, network, (6,)), issuing_ca()
        made.environment["UV_OFFLINE"] = "1"
        for name in network.names:
            issue(ca, made.admin / "certs", name, f"{name}.corp.test")
        yield made


@pytest.mark.frameworks
@pytest.mark.timeout(900)
@pytest.mark.skipif(not (shutil.which("uv") and shutil.which("promtool")), reason="needs uv and promtool")
def test_every_step_to_production_gives_what_the_page_shows(machines, tmp_path):
    pytest.importorskip("fastapi")
    project = shutil.copytree(EXAMPLE, tmp_path / "tutorial")
    with machines, ExitStack() as terminals:
        machines.environment["PYTHONPATH"] = str(project / "src")
        machines.environment["PATH"] += f":{tmp_path}/site/bin"
        (tmp_path / "production").symlink_to(machines.admin)
        shutil.copy(ROOT / "docs/alerts.yml", machines.admin)
        unit = project / "boxoffice-web.service"
        unit.write_text(machines.here(unit.read_text()))
        (machines.admin / "prometheus.yml").write_text(dict(FENCE.findall(section("operate/monitoring.md")))["yaml"])
        for language, block in FENCE.findall(PRODUCTION.replace("~/", f"{tmp_path}/")):
            if language == "diff":
                edit(project, block)
            for line, expected in steps(block):
                if line.startswith("BOXOFFICE_NODES="):
                    stand_ins.unpack(next(machines.admin.glob("dist/boxoffice-*")), tmp_path)
                    options = {"cwd": machines.admin, "env": machines.environment}
                    script = f"{shlex.join(machines.enter)} env {machines.here(line)}"
                    terminal = in_a_terminal(script, machines.here(expected), tmp_path / "web", **options)
                    terminals.enter_context(terminal)
                    continue
                done = machines.run(line)
                deadline = time.monotonic() + 60
                while line in POLLED and not shows(done.stdout, expected) and time.monotonic() < deadline:
                    done = machines.run(line)
                assert shows(done.stdout, expected), (line, done.stdout, machines.logs())
                assert done.returncode == (5 if "degraded" in expected else 0), (line, done.stdout, machines.logs())
        access = "-e https://10.0.0.4:7401 --cacert certs/ca.pem --token-file ops.token"
        assert '"seat": "A2"' in machines.run(f"raftkit {access} call booking id=2").stdout
        for folder in (machines.admin, *(machines.homes[f"n{number}"] for number in range(1, 5))):
            assert [wheel.name for wheel in folder.glob("dist/boxoffice-*")] == ["boxoffice-1.1-py3-none-any.whl"]
