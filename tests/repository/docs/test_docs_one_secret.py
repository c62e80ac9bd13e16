"""The pages' clusters with one secret, on machines in network namespaces: Ship a program, and Compose."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from contextlib import ExitStack
from pathlib import Path

import pytest
from waiting import until

from repository.docs.machines import DOCS, section
from repository.docs.test_docs_python import saved_files
from suites.faults import containers
from suites.faults.namespaces import Namespaces

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

NODES = ["n1", "n2", "n3"]


def shell_blocks(page, title):
    return re.findall(r"(?ms)^```sh\n(.*?)^```", section(page, title))


class Embedded:
    """Each machine has a folder with the program and the secret, and nothing else."""

    def __init__(self, network, folder, stack):
        self.network, self.folder, self.stack, self.running = network, folder, stack, {}
        make_secret, self.alone = shell_blocks("guides/ship.md", "One machine")
        (self.with_all,) = shell_blocks("guides/ship.md", "Three machines")
        self.environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        subprocess.run(["bash", "-ec", make_secret], cwd=folder, check=True)
        (folder / "maintain.py").write_text(saved_files()["maintain.py"])
        for machine in network.names:
            (folder / machine).mkdir()
            for name in "service.py", "inventory.py":
                (folder / machine / name).write_text(saved_files()[name])
            shutil.copy(folder / "cluster.secret", folder / machine)

    def here(self, text):
        def address(found):
            (host,) = self.network.addresses(f"n{found[1]}")
            return f"[{host}]" if ":" in host else host

        return re.sub(r"10\.0\.0\.(\d)", address, text)

    def start(self, machine, line=None):
        script = self.here(line or self.with_all).replace("python service.py n1", f"exec python service.py {machine}")
        with (self.folder / f"{machine}.log").open("a") as log:
            command = [*self.network.inside(machine), "bash", "-ec", script]
            node = subprocess.Popen(command, cwd=self.folder / machine, env=self.environment, stdout=log, stderr=log)
        self.running[machine] = self.stack.enter_context(node)
        self.stack.callback(node.kill)

    def act(self, machine, words):
        """Return what the act has printed, and whether it has succeeded."""
        (line,) = shell_blocks("guides/ship.md", "The way back")
        script = self.here(line).replace("service.py n1", f"service.py {machine}").replace("rejoin", words)
        command = [*self.network.inside(machine), "bash", "-ec", script]
        done = subprocess.run(command, cwd=self.folder / machine, env=self.environment, capture_output=True, text=True)
        assert "Traceback" not in done.stderr
        return done.stdout + done.stderr, done.returncode == 0

    def follow_row(self, machine, words, rejoining=()):
        """Follow a row of the table, and the paragraph after it."""
        said, is_done = self.act(machine, words)
        assert is_done, said
        self.start(machine)
        for other in rejoining:
            until(lambda other=other: self.act(other, "rejoin")[1], f"the rejoin of {other}")
        for other in [each for each in NODES if each not in self.running]:
            self.start(other)
        before = len(self.counts(machine))
        self.count_on()
        return self.counts(machine)[before]

    def install(self, machine, files):
        for file, text in files.items():
            (self.folder / machine / file).write_text(text)

    def kill_all(self):
        for machine in list(self.running):
            self.kill(machine)

    def kill(self, machine):
        self.running[machine].kill()
        self.running.pop(machine).wait()

    def type(self, text):
        command = [*self.network.inside(), "bash", "-ec", self.here(text)]
        done = subprocess.run(command, cwd=self.folder, env=self.environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def status(self):
        line = "raftkit -e https://10.0.0.1:7401 --secret-file cluster.secret status --json || true"
        return json.loads(self.type(line)).get("data") or {}

    def until_all_vote(self):
        line = "raftkit -e https://10.0.0.1:7401 --secret-file cluster.secret autopilot show --wait 2m --node"
        for name in NODES:
            self.type(f"{line} {name}")

    def log(self, machine):
        return (self.folder / f"{machine}.log").read_text()

    def counts(self, machine):
        return [int(each) for each in re.findall(r"counts (\d+) bolts", self.log(machine))]

    def count_on(self):
        before = {machine: len(self.counts(machine)) for machine in self.running}
        until(lambda: all(len(self.counts(machine)) >= count + 3 for machine, count in before.items()), "more bolts")


@pytest.mark.parametrize("family", [4, 6])
def test_a_shipped_program_grows_hides_a_killed_leader_replaces_a_machine_and_saves_a_backup(family, tmp_path):
    if reason := containers.why_not():
        pytest.skip(reason)
    with Namespaces(NODES, drops=False) as network, ExitStack() as stack:
        network.use_families(family)
        site = Embedded(network, tmp_path, stack)
        site.start("n1", site.alone)
        site.count_on()
        site.kill("n1")
        for name in NODES:
            site.start(name)
        site.count_on()
        site.until_all_vote()

        leader = site.status()["leader"]
        before = {name: len(site.log(name)) for name in NODES if name != leader}
        site.kill(leader)
        site.count_on()
        for name, start in before.items():
            assert not re.search(r"(?m)^(unknown|not_applied): ", site.log(name)[start:])
        site.start(leader)
        site.count_on()

        site.kill("n3")
        shutil.rmtree(tmp_path / "n3/data")
        site.start("n3")
        site.count_on()
        site.until_all_vote()
        assert "n1 may be stopped" in site.type(*shell_blocks("guides/ship.md", "Health and backups"))
        assert (tmp_path / "state.snapshot").stat().st_size
        site.kill("n1")  # so the new machine must vote
        site.count_on()
        counts = [count for machine in network.names for count in site.counts(machine)]
    assert len(set(counts)) == len(counts)
    assert max(counts) - len(counts) <= 4, "only a killed program may have added a bolt without saying so"


def test_a_shipped_program_outlives_a_deploy_with_a_migration(tmp_path):
    if reason := containers.why_not():  # each machine needs a network namespace
        pytest.skip(reason)
    (added,) = re.findall(r"(?ms)^```py\n(.*?)^```", section("guides/ship.md", "An upgrade with a migration"))
    inventory = saved_files()["inventory.py"].replace("import Replicated,", "import migration, Replicated,")
    release = {
        "inventory.py": f"{inventory}\n{textwrap.indent(added, '    ')}",
        "service.py": saved_files()["service.py"].replace('"bolt"', '"BOLT"'),
    }
    with Namespaces(NODES, drops=False) as network, ExitStack() as stack:
        site = Embedded(network, tmp_path, stack)
        for name in NODES:
            site.start(name)
        site.count_on()
        for name in NODES:
            site.running[name].terminate()
            site.running.pop(name).wait()
            site.install(name, release)
            site.start(name)
            if name != NODES[-1]:
                until(lambda name=name: "not_applied: migration 1, use_capitals(), is pending" in site.log(name))
                seen = len(site.counts(NODES[-1]))
                until(lambda seen=seen: len(site.counts(NODES[-1])) > seen, "a bolt on n3")
        site.count_on()
        counts = [count for machine in NODES for count in site.counts(machine)]
    assert len(set(counts)) == len(counts)


def test_a_customer_follows_each_row_of_the_way_back(tmp_path):
    if reason := containers.why_not():  # each machine needs a network namespace
        pytest.skip(reason)
    earlier = saved_files()["inventory.py"]
    wrong = "\n    @migration(1)\n    def spoil(self) -> None:\n        self.stock['bolt'] = 9000\n"
    with Namespaces(NODES, drops=False) as network, ExitStack() as stack:
        site = Embedded(network, tmp_path, stack)
        for name in NODES:
            site.start(name)
        site.count_on()

        site.kill("n1")
        (tmp_path / "n1/data/log/manifest").write_text("damaged")
        site.start("n1")
        assert site.running.pop("n1").wait() == 1
        assert "rejoin() this machine" in site.log("n1")
        until(lambda: site.act("n1", "rejoin")[1], "the rejoin of n1")
        site.start("n1")
        site.count_on()
        site.until_all_vote()

        site.kill_all()
        counted = site.counts("n3")[-1]
        for name in "n1", "n2":
            shutil.rmtree(tmp_path / name / "data")
        assert site.act("n3", "rejoin")[1] is site.act("n3", "recover")[1] is False
        assert site.follow_row("n3", "recover n1 n2") > counted

        site.kill_all()
        counted = site.counts("n3")[-1]
        for name in NODES:
            site.install(name, {"inventory.py": earlier.replace("import Rep", "import migration, Rep") + wrong})
            site.start(name)
        site.count_on()
        assert site.counts("n2")[-1] > 9000
        site.kill_all()
        for name in NODES:
            site.install(name, {"inventory.py": earlier})
        name = next(name for name in NODES if any((tmp_path / name).glob("backups/*before_upgrade*")))
        site.start(name)
        assert site.running.pop(name).wait() == 1
        (file,) = re.findall(r"restore\(\) (\S+) on one machine", site.log(name))
        assert counted < site.follow_row(name, f"restore {file}", [each for each in NODES if each != name]) < 9000

        site.kill_all()
        for each in NODES:
            shutil.rmtree(tmp_path / each / "data")
            site.start(each)
        until(lambda: all("is empty, but has backups" in site.log(each) for each in NODES), "the warnings")
        site.kill_all()
        newest = max((tmp_path / name / "backups").iterdir(), key=lambda path: path.stat().st_mtime)
        assert counted < site.follow_row(name, f"restore {newest}") < 9000


def test_the_containers_of_the_compose_file_form_a_cluster(tmp_path):
    """No engine runs here, so the test starts each service's command in a container of its own making."""
    if reason := containers.why_not():
        pytest.skip(reason)
    compose = (DOCS / "compose.yaml").read_text()
    (block,) = shell_blocks("operate/containers.md", "Three nodes with Compose")
    make_secret, _, *typed = block.splitlines()
    subprocess.run(["bash", "-ec", make_secret], cwd=tmp_path, check=True)
    variables = [
        (tmp_path / ".env").read_text().strip(),
        "=".join(re.search(r"(\w+_ENDPOINTS): (.*)", compose).groups()),
    ]
    commands = dict(re.findall(r"(?ms)^  (n\d):\n    <<.*?command: >-\n((?:      [^\n]*\n)+)", compose))
    assert list(commands) == NODES
    with Namespaces(NODES, drops=False) as network, ExitStack() as stack:
        hosts = tmp_path / "hosts"
        hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{network.address(name)} {name}\n" for name in NODES))
        nodes = {
            name: stack.enter_context(containers.Container(network, name, tmp_path, hosts=hosts)) for name in NODES
        }
        for name, node in nodes.items():
            node.start(*commands[name].split(), program=[*variables, *containers.RAFTKIT])
        inside = shlex.join([*until(nodes["n1"].entrance), *variables])
        script = "\n".join(typed).replace("docker compose exec n1", inside)
        done = subprocess.run(["timeout", "200", "bash", "-ec", script], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr + nodes["n1"].log.read_text()
        assert all(name in done.stdout for name in (*NODES, "leader"))
