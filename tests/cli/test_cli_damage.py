"""What operators see of damaged and deleted files, and how they save the state of such a node."""

from pathlib import Path

import aiohttp
import pytest
from in_folders import damage_events, flip, value_of
from live_folders import delete_folder
from on_ports import command, on_ports, printed
from waiting import eventually

from raftkit_core import open_raft
from raftkit_core.admin.tokens import new_token
from raftkit_core.config_file import load_node_file
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.offline.seed import inspect
from raftkit_core.services.damage import file_watch
from raftkit_core.types.security import Security

pytestmark = pytest.mark.slow

SQLITE = {"storage": "sqlite:raft.db"}
DURABLE = SQLITE | {"state_machine": "sqlite-kv:kv.db"}


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(file_watch, "LOOK_SECONDS", 0.1)
    monkeypatch.setattr(file_watch, "IDLE_LOOK_SECONDS", 0.1)


async def lose_folder(cluster, raft):
    delete_folder(cluster.folder(raft.id))
    await eventually(lambda: NodeAccess(raft).vitals().has_lost_log and not raft.is_leader)


async def get(url, token=None):
    headers = {} if token is None else {"Authorization": f"Bearer {token}"}
    async with aiohttp.ClientSession() as http, http.get(url, headers=headers) as response:
        return response.status, await response.text()


@pytest.mark.thorough
async def test_create_replaces_a_current_snapshot_that_is_damaged(raftkit, tmp_path):
    async with on_ports(tmp_path, 1) as cluster:
        raft, file = cluster.rafts["n1"], cluster.folder("n1") / "snapshots/current.snapshot"
        first = await command(raftkit, "snapshot", "create", at=cluster.address("n1"))
        intact = inspect(file).meta
        await command(raftkit, "snapshot", "create", at=cluster.address("n1"))
        assert inspect(file).meta == intact
        flip(file)
        assert (await command(raftkit, "snapshot", "create", at=cluster.address("n1")))["snapshot"] == first["snapshot"]
        assert inspect(file).meta.snapshot_id != intact.snapshot_id
        await eventually(lambda: raft.counters().repairs == 1)


@pytest.mark.parametrize(
    ("count", "urls", "is_current"),
    [(1, {}, False), (1, {}, True), (1, SQLITE, False), (1, DURABLE, False), (3, {}, False), (3, DURABLE, True)],
)
@pytest.mark.thorough
async def test_a_node_without_a_folder_gives_a_backup_with_every_key(raftkit, tmp_path, count, urls, is_current):
    async with on_ports(tmp_path, count, urls=lambda node_id: urls) as cluster:
        raft = await cluster.leader()
        address = cluster.address(raft.id)
        if is_current:
            await cluster.snapshot(raft)
        await lose_folder(cluster, raft)
        if count == 3:
            await cluster.leader()
        advice = (await command(raftkit, "health", at=address, code=4 if count == 1 else 5))["hint"]
        assert f"raftkit snapshot save FILE --stale --node {raft.id}" in advice
        assert advice.endswith("raftkit snapshot restore FILE" if count == 1 else "raftkit node rejoin")
        await command(raftkit, "snapshot", "save", "saved", "--stale", "--node", raft.id, at=address)

        # The save has made the folder again, with a snapshot alone. On that, the node neither votes nor bootstraps.
        await cluster.stop(raft.id)
        again = await cluster.start(raft.id)
        assert again.metrics().value.needs_rejoin is not None
        assert not again.is_pristine
        await cluster.has_all_keys(raft.id)
        if count == 3:
            await command(
                raftkit, "member", "rejoin", raft.id, "--yes", at=cluster.address((await cluster.leader()).id)
            )
            await cluster.write(1)
            await cluster.has_all_keys(raft.id)
        else:
            assert "raftkit snapshot restore" in (await command(raftkit, "health", at=address, code=4))["hint"]

    await command(raftkit, "snapshot", "restore", "saved", "-c", cluster.file(raft.id), "--data-dir", "new", "--yes")
    file = load_node_file(cluster.file(raft.id))
    options = {"storage": file.storage, "state_machine": file.state_machine, "network": address}
    async with open_raft(raft.id, data_dir="new", **options) as restored:
        found = {each.key: each.value for each in await restored.kv_list("", timeout=60)}
    assert found == {f"k{number}": value_of(number) for number in range(20)}


@pytest.mark.parametrize("fault", ["damage", "lost log"])
@pytest.mark.thorough
async def test_every_view_shows_it_and_only_admins_see_paths(raftkit, tmp_path, fault):
    root = tmp_path / "secret-folder"
    root.mkdir()
    tokens = {role: new_token(tmp_path / "tokens", role, role) for role in ("admin", "monitor")}
    (tmp_path / "token").write_text(tokens["monitor"])
    security = Security(tokens=tmp_path / "tokens", insecure=True)
    async with on_ports(root, start_with="join", urls=lambda node_id: DURABLE, security=security) as cluster:
        raft = await cluster.follower()
        other = (await cluster.leader()).id
        if fault == "damage":
            (cluster.folder(raft.id) / "kv.db").unlink()
            await eventually(lambda: NodeAccess(raft).vitals().damaged)
            words = "has damage in its state machine"
        else:
            await lose_folder(cluster, raft)
            words = "has the state only in memory"
        await eventually(lambda: damage_events(raft))  # a lost log is announced at the next look at the files

        async def said(*arguments, code=0):
            return await printed(raftkit, *arguments, "--token-file", "../token", at=cluster.address(other), code=code)

        status, health, events = await said("status"), await said("health", code=5), await said("cluster", "events")
        assert f"{raft.id} {'damaged' if fault == 'damage' else 'parked'} ok" in status
        assert " damage " in events
        refusal = await said("health", "--can-stop", other, code=5)
        assert f"{raft.id} {words if fault == 'damage' else 'has lost its log'}" in refusal
        await said("health", "--can-stop", raft.id)
        code, ready = await get(f"{cluster.address(raft.id)}/readyz")
        assert code == 503
        _, page = await get(f"{cluster.address(other)}/v1/cluster", tokens["monitor"])  # what /ui shows
        assert '"damage"' in page
        for text in (status, health, ready, page):
            assert words in text
        for text in (status, health, page):
            assert "raftkit node rejoin" in text
        for text in (status, health, events, refusal, ready, page):
            assert root.name not in text
        assert root.name in (await get(f"{cluster.address(other)}/v1/cluster", tokens["admin"]))[1]


@pytest.mark.thorough
def test_init_writes_the_setting_once_and_only_with_join(raftkit):
    def setting(node_id):
        assert raftkit.json("config", "check", f"{node_id}/raftkit.toml")["data"]["warnings"] == []
        return load_node_file(f"{node_id}/raftkit.toml").rejoin_after_damage

    raftkit.json("node", "init", "n1=10.0.0.1", "--autopilot")
    first = Path("n1/raftkit.toml")
    first.write_text(first.read_text() + "[raft]\npre_vote = false\n")
    for words in (("n2=10.0.0.2", "--autopilot"), ("n3=10.0.0.3",)):
        assert "Warning" not in raftkit("node", "init", "--join", *words).stderr
    assert [setting(node_id) for node_id in ("n1", "n2", "n3")] == [True, True, None]
    assert load_node_file("n2/raftkit.toml").raft["pre_vote"] is False

    first.write_text(first.read_text().replace("rejoin_after_damage = true", "rejoin_after_damage = false"))
    raftkit.json("node", "init", "n4=10.0.0.4", "--join", "--autopilot")
    assert setting("n4") is False


def test_check_and_doctor_refuse_the_setting_without_join(raftkit):
    Path("n1.toml").write_text('[node]\nid = "n1"\nrejoin_after_damage = true\n')
    for words, code in ((("config", "check", "n1.toml"), 9), (("doctor", "-c", "n1.toml"), 5)):
        assert raftkit.json(*words, code=code)["error"]["message"] == "[node] rejoin_after_damage needs join"
