"""``docs/kubernetes.yaml`` and its update script, judged by Kubernetes' own API server, controllers and scheduler."""

from collections.abc import Iterator

import pytest
from waiting import until

from suites.kubernetes.control_plane import DOCS, ZONES, ControlPlane, control_plane, why_not
from suites.kubernetes.kubelets import PODS, Kubelet

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(600)]

BUDGET = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/raftkit"


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    with control_plane(tmp_path_factory.mktemp("kubernetes") / "plane") as running:
        yield running


@pytest.fixture
def kubelet(plane: ControlPlane) -> Iterator[Kubelet]:
    """The kubelet of three ready pods."""
    made = Kubelet(plane)
    with made.working():
        plane.kubectl("apply", "-f", DOCS / "kubernetes.yaml")
        plane.kubectl("delete", "pods", "--all", "--wait=false")
        make_unready(made)
        made.stopped.clear()
        yield made


def make_unready(kubelet: Kubelet, *names: str) -> None:
    kubelet.unready = set(names)
    until(lambda: kubelet.ready() == set(PODS) - set(names), "the pods")
    until(lambda: kubelet.plane.call(BUDGET)["status"]["currentHealthy"] == 3 - len(names), "the budget")


def update(plane: ControlPlane, seconds: int) -> int:
    return plane.run("sh", DOCS / "kubernetes-update.sh", seconds).returncode


def images(plane: ControlPlane) -> list[str]:
    return [pod["spec"]["containers"][0]["image"] for pod in plane.pods().values()]


def test_the_manifest_is_valid_and_restricted(plane: ControlPlane) -> None:
    checked = plane.kubectl(
        "apply", "--server-side", "--dry-run=server", "--validate=strict", "-f", DOCS / "kubernetes.yaml"
    )
    assert checked.stderr == ""
    assert "restricted" in plane.kubectl("run", "lax", "--image=lax", "--dry-run=server").stderr, "the check is on"


def test_the_pods_have_requests_and_different_zones(plane: ControlPlane, kubelet: Kubelet) -> None:
    pods = plane.pods().values()
    assert {pod["status"]["qosClass"] for pod in pods} == {"Burstable"}
    assert sorted(ZONES[pod["spec"]["nodeName"]] for pod in pods) == ["a", "b", "c"]
    assert sorted(pod["metadata"]["labels"]["topology.kubernetes.io/zone"] for pod in pods) == ["a", "b", "c"]


def test_no_host_gets_two_pods(plane: ControlPlane, kubelet: Kubelet) -> None:
    others = set(ZONES) - {plane.pods()[name]["spec"]["nodeName"] for name in PODS[1:]}
    plane.kubectl("cordon", *others)
    try:
        plane.kubectl("delete", "pod", PODS[0], "--wait=false")
        until(lambda: "didn't match pod anti-affinity" in str(plane.pods().get(PODS[0])), "the scheduler's refusal")
    finally:
        plane.kubectl("uncordon", *others)


@pytest.mark.parametrize("unready", [PODS[0], PODS[2]])
def test_an_update_spares_the_quorum_while_a_pod_is_not_ready(
    plane: ControlPlane, kubelet: Kubelet, unready: str
) -> None:
    make_unready(kubelet, unready)
    plane.kubectl("set", "image", "statefulset/raftkit", "raftkit=next")
    assert update(plane, 8) == 1
    assert kubelet.stopped == [(unready, 2)]
    kubelet.unready = set()
    assert update(plane, 120) == 0
    assert images(plane) == ["next"] * 3
    assert sorted(kubelet.stopped) == [(name, 2) for name in PODS]


def test_a_broken_image_costs_one_pod_and_can_be_undone(plane: ControlPlane, kubelet: Kubelet) -> None:
    plane.kubectl("set", "image", "statefulset/raftkit", "raftkit=broken")
    assert update(plane, 8) == 1
    plane.kubectl("rollout", "undo", "statefulset/raftkit")
    assert update(plane, 120) == 0
    assert (images(plane), kubelet.stopped) == (["raftkit"] * 3, [(PODS[0], 2)] * 2)


@pytest.mark.short
def test_a_cold_start_waits_for_no_pod(plane: ControlPlane, kubelet: Kubelet) -> None:
    plane.kubectl("scale", "statefulset/raftkit", "--replicas=0")
    until(lambda: not plane.pods(), "the end of all pods")
    kubelet.unready = set(PODS)
    plane.kubectl("scale", "statefulset/raftkit", "--replicas=3")
    until(lambda: [pod["status"]["phase"] for pod in plane.pods().values()] == ["Running"] * 3, "three unready pods")
    make_unready(kubelet, PODS[0])


def test_a_pod_whose_claim_is_deleted_gets_a_new_volume(plane: ControlPlane, kubelet: Kubelet) -> None:
    def volume() -> str:
        return plane.run("kubectl", "get", "pvc/data-raftkit-1", "-o=jsonpath={.spec.volumeName}").stdout

    lost = volume()
    plane.kubectl("delete", "--wait=false", "pvc/data-raftkit-1", "pod/raftkit-1")
    until(lambda: volume() not in ("", lost), "a new volume")
    make_unready(kubelet)


def test_the_manifest_applies_over_one_with_rolling_updates(plane: ControlPlane, kubelet: Kubelet) -> None:
    strategy = '{"spec": {"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}}}'
    plane.kubectl("patch", "statefulset/raftkit", "-p", strategy)
    plane.kubectl("apply", "-f", DOCS / "kubernetes.yaml")
    assert plane.kubectl("get", "statefulset/raftkit", "-o=jsonpath={.spec.updateStrategy.type}").stdout == "OnDelete"
