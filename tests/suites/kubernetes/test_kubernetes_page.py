"""Types the commands of the manual, with Kubernetes' own control plane and real nodes in containers."""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from waiting import until

from suites.faults import containers
from suites.faults.namespaces import Namespaces
from suites.kubernetes.control_plane import DOCS, control_plane, why_not
from suites.kubernetes.kubelets import PODS, ContainerKubelet

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(900)]

PAGE = (DOCS / "operate/containers.md").read_text()
PROGRAM = """
import asyncio
from pathlib import Path
from raftkit_http import Client

async def main():
    async with {client} as client:
        await client.kv_put("program", b"connected")
        for member in (await client.status()).members:
            print((await client.status_of(member.node.client_address)).id)

asyncio.run(main())
"""


class Operator:
    """A shell that keeps its functions and variables from one block to the next."""

    def __init__(self, kubelet: ContainerKubelet, folder: Path) -> None:
        self.kubelet, self.folder = kubelet, folder
        folder.mkdir()
        (folder / "state").touch()
        for name in ("kubernetes.yaml", "kubernetes-update.sh"):
            shutil.copy(DOCS / name, folder)

    def type(self, text: str) -> str:
        environment = self.kubelet.plane.environment
        path = f"{self.kubelet.folder / 'bin'}:{Path(sys.executable).parent}:{environment['PATH']}"
        script = f"set -ea; . ./state\n{text}\n{{ export -p; declare -f; }} | grep -v 'declare -fx' > state"
        done = subprocess.run(
            ["timeout", "240", "bash", "-c", script],
            cwd=self.folder,
            env=environment | {"PATH": path},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        print(text, done.stdout, done.stderr)
        assert done.returncode == 0, f"see the logs in {self.kubelet.folder}"
        return done.stdout

    def follow(self, title: str, page: str = PAGE) -> None:
        """Type the blocks of a section, and wait until all pods are ready."""
        blocks = re.findall(r"```bash\n(.*?)```", page.partition(f"# {title}\n")[2].partition("\n#")[0], re.DOTALL)
        assert blocks
        for block in blocks:
            self.type(block)
        until(lambda: self.kubelet.ready() == set(PODS), f"ready pods after: {title}")

    def keys(self) -> list[str]:
        return self.type("rk kv list --keys-only").split()

    def run_program(self) -> list[str]:
        """Run the page's client as in another namespace, where only names with the namespace resolve."""
        lines = [line.split() for line in self.kubelet.hosts.read_text().splitlines()]
        (self.folder / "hosts").write_text("".join(f"{line[0]} {line[-1]}\n" for line in lines))
        client = re.findall(r"^Client\(.*", PAGE, re.MULTILINE)[0]
        client = client.replace("/raftkit/ca.pem", "ca.pem").replace("/raftkit/app.token", "app.token")
        names = ["unshare", "--mount", "sh", "-c", 'mount --bind hosts /etc/hosts; exec "$@"', "sh"]
        command = [*self.kubelet.network.inside(), *names, sys.executable, "-c", PROGRAM.format(client=client)]
        return subprocess.run(command, cwd=self.folder, stdout=subprocess.PIPE, text=True, check=True).stdout.split()


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Operator]:
    if (reason := why_not() or containers.why_not()) is not None:
        pytest.skip(reason)
    if shutil.which("curl") is None:
        pytest.skip("the command curl is missing")
    with control_plane(tmp_path / "plane") as plane, Namespaces(PODS, drops=False) as network, ExitStack() as stack:
        kubelet = ContainerKubelet(plane, network, tmp_path / "pods")
        for container in kubelet.containers.values():
            stack.enter_context(container)
        with kubelet.working():
            yield Operator(kubelet, tmp_path / "operator")


def test_the_procedures_of_the_page_work(operator: Operator) -> None:
    manifest = operator.folder / "kubernetes.yaml"
    newest = manifest.read_text()
    operator.follow("Three nodes on Kubernetes")
    operator.follow("Connect a program")
    assert operator.run_program() == PODS

    manifest.write_text(newest.replace("# max_state_bytes", "max_state_bytes"))
    operator.follow("Update")
    assert sorted(operator.kubelet.stopped) == sorted([(name, 2) for name in PODS] * 2)
    assert "2GiB" in operator.type("rk status --json")
    operator.type("kubectl exec raftkit-1 -- mktemp")
    operator.type("kubectl exec raftkit-1 -- rm -r /data/node/log")
    operator.type("until kubectl exec raftkit-1 -- sh -c 'ls /data/node/log' && rk health; do sleep 1; done")
    operator.follow("Back up")
    operator.type("rk kv put after-backup 1")
    operator.follow("Work on the data of stopped nodes")
    operator.follow("Replace a pod's data")
    assert operator.keys() == ["after-backup", "program"]

    for title in ("Restore a backup", "Restore stopped pods"):
        operator.type("rk kv put after-backup 2")
        operator.follow(title)
        assert operator.keys() == ["program"]

    # A cold start without raftkit-0, which so misses a write. Then raftkit-2 loses its volume, and raftkit-1 is best.
    operator.type("idle raftkit-{0..2}; resume raftkit-{1..2}; pod=raftkit-1 rk kv put newest 1")
    operator.type("idle raftkit-{1..2}; kubectl exec raftkit-2 -- rm -r /data/node; kubectl rollout undo sts/raftkit")
    operator.follow("Recover from a lost majority")
    assert operator.type("echo $best").strip() == "raftkit-1"
    assert operator.keys() == ["newest", "program"]
    operator.type("rk health")


def test_after_the_types_the_methods_can_be_rolled_back(operator: Operator, tmp_path: Path) -> None:
    section = (
        (DOCS / "guides/migrations.md").read_text().partition("## Deploy the types first")[2].partition("\n## ")[0]
    )
    source, deploy_types, deploy_methods, undo = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
    for image, name in (("raftkit", "Running"), ("shop:types", "Types"), ("shop:methods", "Methods")):
        folder = operator.kubelet.images[image] = tmp_path / name
        folder.mkdir()
        (folder / "shop.py").write_text(f"{source}\nShop = {name}\n")
    shutil.copy(tmp_path / "Methods/shop.py", operator.folder)
    manifest, option = operator.folder / "kubernetes.yaml", re.findall("`(--state-machine=.*?)`", section)[0]
    manifest.write_text(re.sub(r"( +- )run\n", rf"\g<0>\1{option}\n", manifest.read_text()))
    operator.follow("Three nodes on Kubernetes")
    operator.type("rk call order item=bolt")

    operator.type(deploy_types)
    assert "Safe for a rolling deploy, and can be rolled back." in operator.type(deploy_methods)
    operator.type("rk call annotate item=bolt note=urgent")
    operator.type(undo)

    assert sorted(operator.kubelet.stopped) == sorted([(name, 2) for name in PODS] * 3)
    assert {pod["spec"]["containers"][0]["image"] for pod in operator.kubelet.plane.pods().values()} == {"shop:types"}
    operator.type("rk call order item=bolt; rk health")
    assert json.loads(operator.type("rk state get orders bolt")) == {"count": 2, "note": "urgent"}


def test_a_release_with_a_migration_is_rolled_out(operator: Operator, tmp_path: Path) -> None:
    page = (DOCS / "guides/migrations.md").read_text()
    source = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0]
    for image, name in (("raftkit", "Release1"), ("shop:cents", "Release2")):
        folder = operator.kubelet.images[image] = tmp_path / name
        folder.mkdir()
        (folder / "shop.py").write_text(f"{source}\nShop = {name}\n")
    manifest = operator.folder / "kubernetes.yaml"
    manifest.write_text(re.sub(r"( +- )run\n", r"\g<0>\1--state-machine=import:shop:Shop\n", manifest.read_text()))
    operator.follow("Three nodes on Kubernetes")
    operator.type("rk call set_price item=bolt euros=2.5")

    operator.type("kubectl set image statefulset/raftkit raftkit=shop:cents; sh kubernetes-update.sh")

    assert sorted(operator.kubelet.stopped) == sorted((name, 2) for name in PODS)
    assert json.loads(operator.type("rk call price item=bolt")) == 250
