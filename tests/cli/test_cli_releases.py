"""``raftkit status`` during an upgrade: versions, levels, and which node keeps a level down."""

import pytest

from raftkit_cli.remote.releases import release_lines, version_words
from raftkit_core.admin.health import ClusterStatus
from raftkit_core.admin.status import LevelStatus, NodeStatus


def status(*answers: NodeStatus | None) -> ClusterStatus:
    found = {f"n{number}": answer for number, answer in enumerate(answers, start=1)}
    asked = next(answer for answer in answers if answer is not None)
    return ClusterStatus(asked, found, {})


def lines(*answers: NodeStatus | None) -> list[str]:
    return release_lines(status(*answers))


def node(version: str = "0.1.2", **level: object) -> NodeStatus:
    levels = {"shop/1": LevelStatus(**{"level": 1, "newest": 2, "fingerprint": "a"} | level)}  # type: ignore[arg-type]
    return NodeStatus(id="n", cluster="demo", version=version, levels=levels)


def test_a_cluster_with_one_version_and_no_levels_prints_only_the_version() -> None:
    only = NodeStatus(id="n1", cluster="demo", version="0.1.2")
    assert (version_words(status(only, None)), lines(only, None)) == ("raftkit 0.1.2", [])


def test_versions_that_differ_are_listed_with_their_nodes() -> None:
    old = NodeStatus(id="n1", cluster="demo", version="0.1.0")
    assert lines(old, node(), node())[0] == "raftkit 0.1.0 on n1, 0.1.2 on n2 n3"
    assert version_words(status(old, node())) == "mixed versions"


def test_the_version_of_python_is_shown() -> None:
    old, one, other = (
        NodeStatus(id="n", cluster="demo", version="0.1.2", python=each) for each in ("", "3.14", "3.15")
    )
    assert (version_words(status(one, one)), lines(one, one)) == ("raftkit 0.1.2 on Python 3.14", [])
    assert version_words(status(one, other)) == "mixed versions"
    assert lines(old, one, other) == ["Python unknown on n1, 3.14 on n2, 3.15 on n3"]


@pytest.mark.parametrize(
    ("last", "why"),
    [
        (NodeStatus(id="n3", cluster="demo", version="0.1.2"), "n3 knows 1"),
        (node(newest=1), "n3 knows 1"),
        (node(held=True), "n3 holds it"),
        (node(fingerprint="b"), "n3 knows another 2"),
        (None, "n3 does not answer"),
        (node(), "it rises now"),
    ],
)
def test_status_names_the_reason_why_a_level_cannot_rise(last: NodeStatus | None, why: str) -> None:
    assert lines(node(), node(), last)[-1] == f"shop/1 is at level 1 of 2: {why}"


def test_a_reached_level_is_shown() -> None:
    assert lines(node(level=2), node(level=2))[-1] == "shop/1 is at level 2"


def test_the_system_machine_is_named_only_if_a_node_keeps_its_level_down() -> None:
    def system(**level: object) -> NodeStatus:
        levels = {"system/1": LevelStatus(**{"level": 1, "newest": 3} | level)}  # type: ignore[arg-type]
        return NodeStatus(id="n", cluster="demo", version="0.1.5", levels=levels)

    assert lines(system(), system(), None) == []
    assert lines(system(level=3), system(level=3)) == []
    assert lines(system(), system(newest=1))[-1] == "system/1 is at level 1 of 3: n2 knows 1"
