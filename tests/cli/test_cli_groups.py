"""The commands, and the procedures of docs/operate/backup.md and docs/operate/members.md, for a named group beside
another."""

import shutil
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from adapter_matrix import every_storage
from grouped import opening
from tills import Till

from raftkit_core import Node, open_raft
from raftkit_core.clock import SystemClock
from raftkit_core.testing.ports import free_urls

pytestmark = pytest.mark.slow


@pytest.fixture
def stack(monkeypatch):
    # The nodes run in threads, so their clock must not follow the patient loop of each command.
    monkeypatch.setattr(SystemClock, "monotonic", staticmethod(time.monotonic))
    with ExitStack() as made:
        yield made


@pytest.fixture
def run(raftkit):
    def running(line, code=0, *, waits=False):
        deadline = time.monotonic() + 40 * waits
        while (result := raftkit(*line.split(), endpoint=None)).exit_code != code and time.monotonic() < deadline:
            time.sleep(0.1)
        assert result.exit_code == code, (line, result.output)
        return result

    return running


@pytest.fixture
def serve(stack, run):
    urls = free_urls(1)
    run(f"context set prod -e {urls[0]}")
    Path("backups").mkdir()

    def start(group):
        raft = stack.enter_context(opening(Path(), urls, group, initial_cluster=None))
        raft.initialize({"n1": Node(urls[0])})
        raft.kv_put("name", group.encode(), timeout=30)
        return raft

    return start


def saved_groups():
    return sorted(path.name.rsplit("-", 3)[0] for path in Path("backups").iterdir())


def test_the_option_and_the_context_select_the_group(serve, run):
    for group in ("default", "east", "west"):
        serve(group)
    assert run("kv get name").stdout == "default"
    run("context set prod --group east")
    assert run("kv get name").stdout == "east"
    assert run("kv get name --group west").stdout == "west"
    assert "(group east)" in run("context list").stdout
    assert run("ui").stdout.endswith("/ui?group=east\n")
    assert "raftkit --group east member list" in run("health --can-stop n9", 3).stderr
    run("kv get name --group=", 2)


@pytest.mark.parametrize("first", ["default", "east"])
@pytest.mark.thorough(unless="default")
def test_status_and_health_cover_every_group(serve, run, raftkit, first):
    serve(first)
    west = serve("west")
    rows = [line.split()[:3] for line in run("status").stdout.splitlines()[-2:]]
    assert rows == [[first, "healthy", "n1"], ["west", "healthy", "n1"]]
    data = raftkit.json("status", endpoint=None)["data"]
    assert (list(data["groups"]), "nodes" in data) == ([first, "west"], first == "default")
    run("health")
    run("ui")

    async def fail(raft):
        raft.fail(OSError("broken"))
        await raft.stopped()

    west.run(fail)
    assert "group west" in run("health", 4).stderr
    assert raftkit.json("health", endpoint=None, code=4)["data"]["group"] == "west"
    run(f"health --group {first}")
    failed = run("snapshot save backups --all-groups --metrics-file m.prom --timeout 2s", 4)
    assert "group west" in failed.stderr
    assert (len(saved_groups()), Path("m.prom").exists()) == (1, False)


def test_a_backup_leaves_no_group_out_in_silence(serve, run):
    serve("east")
    assert run("snapshot save alone").stderr == ""
    serve("a/b")
    assert "a/b, east" in run("snapshot save none", 2).stderr
    serve("default")
    assert "not a/b, east" in run("snapshot save one").stderr
    run("snapshot save file --all-groups", 2)
    for _ in range(2):
        run("snapshot save backups --all-groups --keep 1 --metrics-file m.prom")
    assert saved_groups() == ["raftkit", "raftkit-a%2Fb", "raftkit-east"]
    assert 'raftkit_backup_bytes{cluster="default",group="east"}' in Path("m.prom").read_text()


@every_storage
@pytest.mark.timeout(180)
@pytest.mark.thorough(unless="segments")
def test_a_named_group_goes_through_the_procedures_while_another_serves(adapters, stack, run):
    urls = free_urls(3)
    nodes = dict(zip(("n1", "n2", "n3"), urls, strict=True))
    for node, url in nodes.items():
        Path(f"{node}.toml").write_text(
            f'[node]\nid = "{node}"\ngroup = "east"\ndata_dir = "{node}/east"\n[network]\nurl = "{url}"\n'
            f'[storage]\nurl = "{adapters.storage(node)}"\n[state_machine]\nname = "import:tills:Till"\n'
        )
    others = [stack.enter_context(opening(Path(), urls, "default", node)) for node in nodes]
    east = {}

    def start(*names):
        east.update({node: stack.enter_context(open_raft(config_file=f"{node}.toml")) for node in names})

    def lose(*names):
        for node in names:
            east[node].shutdown()
            run(f"storage erase -c {node}.toml --yes")
            shutil.rmtree(f"{node}/east")

    def check(tickets):
        run("health", waits=True)
        assert run("member list --group east").stdout.count("voter") == 3
        assert [Till(raft).issued().result() for raft in east.values()] == [tickets] * 3

    start(*nodes)
    run(f"context set prod -e {','.join(urls)}")
    run("cluster init --group east " + " ".join(f"{node}={url}" for node, url in nodes.items()))
    check([])
    others[0].kv_put("k", b"v")
    before = others[0].status()
    tickets = [Till(east["n1"]).issue().result()]

    # Members: change them by hand, and replace a node's data.
    run("member demote n3 --group east --yes")
    run("member promote n3 -c n1.toml --yes")
    lose("n1")
    assert "group east: n2 must not be stopped" in run("health --can-stop n2", 5, waits=True).stderr
    Path("backups").mkdir()
    run(f"snapshot save backups --all-groups -e {urls[0]}")  # a node that has not opened east
    start("n1")
    run("member rejoin n1 --group east --yes", waits=True)
    check(tickets)

    # Back up one node.
    east["n3"].shutdown()
    run("storage verify -c n3.toml")
    run("storage backup n3.backup -c n3.toml")
    lose("n3")
    run("storage restore n3.backup -c n3.toml --yes")
    start("n3")
    run("member rejoin n3 --group east --yes", waits=True)
    check(tickets)

    # Restore the cluster.
    Till(east["n1"]).issue().result()
    lose(*nodes)
    (file,) = Path("backups").glob("raftkit-east-*")
    run(f"snapshot inspect {file}")
    assert "raftkit --group east member add" in run(f"snapshot restore {file} -c n1.toml --yes").stderr
    start(*nodes)
    for node in ("n2", "n3"):
        run(f"member add {node} {nodes[node]} --voter --group east --yes", waits=True)
    check(tickets)

    # A lost majority.
    tickets.append(Till(east["n1"]).issue().result())
    check(tickets)
    lose("n1", "n3")
    assert run("recover --choose --group east --timeout 2s").stdout == "n2\n"
    east["n2"].shutdown()
    run("recover n2.toml")
    storage = adapters.storage("n2")
    run(f"recover n2=n2/east --group east --storage {storage} --state-machine import:tills:Till --yes")
    start("n2", "n1", "n3")
    for node in ("n1", "n3"):
        run(f"member rejoin {node} --group east --yes", waits=True)
    check(tickets)

    after = others[0].status()
    assert (after.cluster_id, after.membership_id) == (before.cluster_id, before.membership_id)
    assert others[2].kv_get("k").value == b"v"
