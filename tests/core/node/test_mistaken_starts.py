"""``open_raft`` refuses a wrong argument or works with it, and the corrected program starts on the same folder."""

import msgspec
import pytest
from mistakes import mistakes

from raftkit_core import Config, Node, Replicated, SnapshotPolicy, command, open_raft
from raftkit_core.errors import ConfigError

pytestmark = pytest.mark.slow

CONFIG = Config(heartbeat_interval_ms=20, leader_lease_ms=100, election_timeout_min_ms=100, election_timeout_max_ms=200)
RIGHT = {
    "node_id": "n1",
    "storage": "segments:log",
    "network": "memory:",
    "state_machine": "kv",
    "group": "default",
    "lock_ttl": 15.0,
    "tags": {"priority": "2"},
    "initial_cluster": {"n1": Node("n1", "client", tags={"zone": "a"})},
    "services": [],
    "instruments": [],
    "join": [],
}


async def use(raft):
    async with raft, raft.lock("lock", wait=10):
        await raft.kv_put("key", b"")
        raft.trigger().snapshot()
        await raft.wait(10).metrics(lambda metrics: metrics.snapshot is not None)
        await raft.kv_put("key", b"")
        await raft.status()


@pytest.mark.parametrize("name", RIGHT)
@pytest.mark.thorough(unless="^services$")
async def test_a_mistake_leaves_the_folder_usable(tmp_path, name):
    for number, wrong in enumerate(each for each in mistakes(RIGHT[name]) if each is not None):
        print(name, wrong)
        right = RIGHT | {"data_dir": tmp_path / str(number), "config": CONFIG}
        try:
            raft = await open_raft(**right | {name: wrong})
        except Exception as refusal:
            print(refusal)
        else:
            await use(raft)
        if right["data_dir"].exists():
            await use(await open_raft(**right))


@pytest.mark.parametrize("policy", [SnapshotPolicy.LogsSinceLast(), SnapshotPolicy.LogBytesSinceLast()], ids=str)
@pytest.mark.thorough
async def test_a_snapshot_policy_is_refused_or_works(tmp_path, policy):
    for number, wrong in enumerate(mistakes(policy)):
        try:
            config = Config(**msgspec.structs.asdict(CONFIG) | {"snapshot_policy": wrong})
        except ConfigError:
            continue
        await use(await open_raft(**RIGHT, config=config, data_dir=tmp_path / str(number)))


class Tally(Replicated, name="tally/1", run_on="leader"):
    value: int

    @command
    def add(self) -> int:
        self.value += 1
        return self.value


@pytest.mark.parametrize(
    ("mistake", "hint"),
    [({"node_id": 1}, '"n1"'), ({"config": {"cluster": "a"}}, "Config("), ({"state_machine": [Tally, "kv"]}, "parts")],
)
async def test_an_argument_of_another_type(mistake, hint):
    with pytest.raises(ConfigError) as refused:
        await open_raft(**{"node_id": "n1", "network": "memory:", "storage": "memory:"} | mistake)
    assert hint in refused.value.hint
