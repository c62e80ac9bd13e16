"""Stand-ins for the kubelets. ``Kubelet`` only reports pods as running; ``ContainerKubelet`` also runs them."""

import base64
import os
import re
import shlex
import shutil
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from suites.faults.containers import RAFTKIT, USER, Container
from suites.faults.namespaces import Namespaces
from suites.kubernetes.control_plane import DEFAULT, ControlPlane

PODS = ["raftkit-0", "raftkit-1", "raftkit-2"]
KUBECTL = """#!/bin/bash
# kubectl exec needs a real kubelet, so enter the container here. Standard input becomes a pipe of its user.
[ "$1" = exec ] || exec {kubectl} "$@"
shift
if [ "$1" = -i ]; then shift; else exec </dev/null; fi
entrance=$(cat "{folder}/$1.entrance") || exit 1
shift 2
eval "$entrance" bash -c "'cat | \\"\\$@\\"'" bash '"$@"'
"""


class Kubelet:
    """Starts, probes and stops the scheduled pods. Here a pod is ready unless it is in ``unready``, or has the image
    ``broken``."""

    def __init__(self, plane: ControlPlane) -> None:
        self.plane = plane
        self.unready: set[str] = set()
        self.stopped: list[tuple[str, int]] = []
        """Each pod that was stopped, and how many other pods were ready at that time."""
        self._running: dict[str, str] = {}

    @contextmanager
    def working(self) -> Iterator[None]:
        done = threading.Event()

        def work() -> None:
            while not done.wait(0.4):
                self._step()

        with ThreadPoolExecutor(1) as pool:
            worker = pool.submit(work)
            try:
                yield
            finally:
                done.set()
                worker.result()

    def ready(self) -> set[str]:
        return {name for name, pod in self.plane.pods().items() if _is_ready(pod)}

    def _step(self) -> None:
        pods = {name: pod for name, pod in self.plane.pods().items() if "nodeName" in pod["spec"]}
        for name, pod in pods.items():
            path, uid = f"{DEFAULT}/pods/{name}", pod["metadata"]["uid"]
            if "deletionTimestamp" in pod["metadata"]:
                if self._running.pop(name, None):
                    self.stopped.append((name, sum(map(_is_ready, pods.values()))))
                    self._stop(pod)
                self.plane.try_call(path, "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
                continue
            if name not in self._running:
                self._running[name] = uid
                self._start(pod)
            is_ready = self._probe(pod)
            if pod["status"]["phase"] != "Running" or is_ready != _is_ready(pod):
                status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
                body = {"metadata": {"uid": uid}, "status": status | self._addresses(name)}
                self.plane.try_call(f"{path}/status", "PATCH", body)

    def _start(self, pod: Any) -> None:
        pass

    def _stop(self, pod: Any) -> None:
        pass

    def _addresses(self, name: str) -> dict[str, Any]:
        return {}

    def _probe(self, pod: Any) -> bool:
        return pod["metadata"]["name"] not in self.unready and pod["spec"]["containers"][0]["image"] != "broken"


def _is_ready(pod: Any) -> bool:
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


class ContainerKubelet(Kubelet):
    """Runs each pod in a container, with the command, arguments, secrets and readiness probe of its specification. This
    checkout stands in for every image, and the file ``hosts`` for the cluster's DNS and for kube-proxy."""

    def __init__(self, plane: ControlPlane, network: Namespaces, folder: Path) -> None:
        super().__init__(plane)
        self.network, self.folder, self.hosts = network, folder, folder / "hosts"
        (folder / "bin").mkdir(parents=True)
        (folder / "bin/kubectl").write_text(KUBECTL.format(kubectl=shutil.which("kubectl"), folder=folder))
        (folder / "bin/kubectl").chmod(0o755)
        self.hosts.touch()
        self.images: dict[str, Path] = {}
        """The folder with the application's modules, for each image that has some."""
        self.containers = {name: Container(network, name, folder, hosts=self.hosts) for name in network.names}

    def _step(self) -> None:
        super()._step()
        lines = ["127.0.0.1 localhost"]
        for found in self.plane.call("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")["items"]:
            service = found["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in found["endpoints"] or ():
                names = [service, *([f"{endpoint['hostname']}.{service}"] if "hostname" in endpoint else [])]
                if endpoint["conditions"]["ready"]:
                    lines += [f"{endpoint['addresses'][0]} {name} {name}.default.svc" for name in names]
        if (text := "\n".join(sorted(lines)) + "\n") != self.hosts.read_text():
            self.hosts.write_text(text)

    def _start(self, pod: Any) -> None:
        name, (container,) = pod["metadata"]["name"], pod["spec"]["containers"]
        fields = {f"metadata.{field}": pod["metadata"][field] for field in ("name", "namespace")}
        values = {each["name"]: fields[each["valueFrom"]["fieldRef"]["fieldPath"]] for each in container["env"]}

        def expanded(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: values[found[1]], text)

        volumes = {each["name"]: self._secret(pod, each) for each in pod["spec"]["volumes"] if "secret" in each}
        volumes |= {
            each["name"]: self._folder(pod, each)
            for each in pod["spec"]["volumes"]
            if each.keys() & {"configMap", "emptyDir"}
        }
        files = {
            mount["mountPath"]: volumes[mount["name"]] / expanded(mount.get("subPathExpr", ""))
            for mount in container["volumeMounts"]
            if mount["name"] in volumes
        }
        program = container.get("command", RAFTKIT)
        if container["image"] in self.images:
            files["/app"], program = self.images[container["image"]], ["env", "PYTHONPATH=/app", *program]
        self.containers[name].start(*map(expanded, container["args"]), host=name, program=program, files=files)

    def _folder(self, pod: Any, volume: Any) -> Path:
        """Make the folder of a ConfigMap, or an empty one."""
        folder = self.folder / f"{pod['metadata']['uid']}-{volume['name']}"
        folder.mkdir()
        if "configMap" in volume:
            for name, text in self.plane.call(f"{DEFAULT}/configmaps/{volume['configMap']['name']}")["data"].items():
                (folder / name).write_text(text)
        else:
            folder.chmod(0o777)
        return folder

    def _secret(self, pod: Any, volume: Any) -> Path:
        """Write the files of a secret's volume, and return their folder."""
        folder, source = self.folder / f"{pod['metadata']['uid']}-{volume['name']}", volume["secret"]
        folder.mkdir()
        data = self.plane.call(f"{DEFAULT}/secrets/{source['secretName']}")["data"]
        for item in source.get("items", [{"key": key, "path": key} for key in data]):
            file = folder / item["path"]
            file.write_bytes(base64.b64decode(data[item["key"]]))
            os.chown(file, 0, USER)
            file.chmod(source["defaultMode"])
        return folder

    def _stop(self, pod: Any) -> None:
        name = pod["metadata"]["name"]
        (self.folder / f"{name}.entrance").unlink(missing_ok=True)
        self.containers[name].stop(kill=pod["spec"]["terminationGracePeriodSeconds"] <= 1)

    def _addresses(self, name: str) -> dict[str, Any]:
        return {"podIP": self.network.address(name), "podIPs": [{"ip": self.network.address(name)}]}

    def _probe(self, pod: Any) -> bool:
        name, probe = pod["metadata"]["name"], pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]
        entrance, file = self.containers[name].entrance(), self.folder / f"{name}.entrance"
        if entrance is not None and not file.exists():
            file.with_suffix(".new").write_text(shlex.join(entrance))
            file.with_suffix(".new").rename(file)
        url = f"https://{self.network.address(name)}:{probe['port']}{probe['path']}"
        curl = ["curl", "--noproxy", "*", "--insecure", "--silent", "--fail", "--max-time", "2", url]
        return subprocess.run([*self.network.inside(), *curl], capture_output=True, check=False).returncode == 0
