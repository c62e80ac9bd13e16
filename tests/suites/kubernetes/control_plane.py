"""Kubernetes' own API server, controllers and scheduler on loopback, with hosts that exist only as objects.

The programs come from conda-forge (``kubernetes-server``, ``kubernetes-client`` and ``etcd``), and must be on PATH.
"""

import json
import os
import secrets
import shutil
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import trustme
from waiting import until

from raftkit_core.testing.ports import free_ports

DOCS = Path(__file__).resolve().parents[3] / "docs"
PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")
CONTROLLERS = "statefulset,disruption,endpointslice,persistentvolume-binder,pvc-protection"
ZONES = {"host-1": "a", "host-2": "a", "host-3": "a", "host-4": "b", "host-5": "c"}
DEFAULT = "/api/v1/namespaces/default"


def why_not() -> str | None:
    """Return a sentence that says why this machine cannot run a control plane, or None if it can."""
    missing = [program for program in PROGRAMS if shutil.which(program) is None]
    return f"{', '.join(missing)}: not on PATH; see kubernetes-server on conda-forge" if missing else None


class ControlPlane:
    """A client of the API server. The namespace ``default`` warns of all that the profile "restricted" forbids."""

    def __init__(self, folder: Path, port: int) -> None:
        self.folder, self._url, self._token = folder, f"https://127.0.0.1:{port}", secrets.token_hex(16)
        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / "ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")
        authority.private_key_pem.write_to_path(folder / "accounts.key")
        self._tls = ssl.create_default_context(cafile=folder / "ca.pem")
        (folder / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        config = {
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": self._url, "certificate-authority": "ca.pem"}}],
            "users": [{"name": "u", "user": {"token": self._token}}],
        }
        (folder / "config").write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "KUBECONFIG": str(folder / "config")}

    def call(self, path: str, method: str = "GET", body: Any = None) -> Any:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        request = urllib.request.Request(self._url + path, body and json.dumps(body).encode(), headers, method=method)
        with urllib.request.urlopen(request, timeout=30, context=self._tls) as response:
            return json.load(response)

    def try_call(self, path: str, method: str = "GET", body: Any = None) -> Any:
        """Like ``call``, but returns None if the server is not up or refuses, as it does for a pod that is gone."""
        try:
            return self.call(path, method, body)
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            pass
        return None

    def run(self, *command: object) -> subprocess.CompletedProcess[str]:
        words = list(map(str, command))
        return subprocess.run(words, env=self.environment, capture_output=True, text=True, timeout=200, check=False)

    def kubectl(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        done = self.run("kubectl", *arguments)
        assert done.returncode == 0, done.stderr
        return done

    def pods(self) -> dict[str, Any]:
        return {pod["metadata"]["name"]: pod for pod in self.call(f"{DEFAULT}/pods")["items"]}

    def add_hosts(self) -> None:
        """Make the hosts, and four volumes that any of them can mount."""
        for name, zone in ZONES.items():
            labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
            status = {"capacity": {"cpu": "4", "memory": "8Gi", "pods": "10"}}
            self.call("/api/v1/nodes", "POST", {"metadata": {"name": name, "labels": labels}, "status": status})
        for number in range(4):
            spec = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/none"}}
            self.call("/api/v1/persistentvolumes", "POST", {"metadata": {"name": f"volume-{number}"}, "spec": spec})


@contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    folder.mkdir()
    port, *others = free_ports(3)
    store, peer = (f"http://127.0.0.1:{each}" for each in others)
    plane = ControlPlane(folder, port)
    with ExitStack() as stack:

        def start(program: str, flags: str) -> None:
            log = stack.enter_context((folder / f"{program}.log").open("wb"))
            process = subprocess.Popen(
                [program, *flags.split()], cwd=folder, env=plane.environment, stdout=log, stderr=log
            )
            stack.enter_context(process)
            stack.callback(process.kill)

        start(
            "etcd",
            f"--data-dir=etcd --listen-client-urls={store} --advertise-client-urls={store} --listen-peer-urls={peer}"
            f" --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}",
        )
        start(
            "kube-apiserver",
            f"--etcd-servers={store} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}"
            " --endpoint-reconciler-type=none --tls-cert-file=server.pem --tls-private-key-file=server.pem"
            " --token-auth-file=tokens.csv --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24"
            " --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"
            " --service-account-issuer=https://localhost --feature-gates=PodTopologyLabelsAdmission=true"
            " --disable-admission-plugins=ServiceAccount,TaintNodesByCondition",
        )
        until(lambda: plane.try_call(DEFAULT), f"the API server; see {folder}", 180)
        # The controller manager waits only 10 seconds for this.
        until(lambda: plane.run("kubectl", "get", "--raw=/healthz").returncode == 0, "a healthy API server", 180)
        client = "--kubeconfig=config --secure-port=0 --bind-address=127.0.0.1 --leader-elect=false"
        start("kube-controller-manager", f"{client} --controllers={CONTROLLERS}")
        start("kube-scheduler", client)
        plane.call(DEFAULT, "PATCH", {"metadata": {"labels": {"pod-security.kubernetes.io/warn": "restricted"}}})
        plane.add_hosts()
        yield plane
