"""The members agree on skipping an entry, so that no acknowledged write is lost and all states stay equal.

``--seeds FIRST:COUNT`` runs other seeds of the random test.
"""

import asyncio
from contextlib import asynccontextmanager, suppress
from random import Random

import msgspec
import pytest
from seeding import seeds

from raftkit_core import Config, Raft
from raftkit_core.config import LogsSinceLast
from raftkit_core.errors import ConditionFailed, Fatal, IdentityError, NeedsRejoin, PluginError, RaftError
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.network.memory import MemoryNetworkFactory
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.offline.machine import standing_of
from raftkit_core.offline.recover import apply_recovery, look, plan_recovery
from raftkit_core.offline.skip import entry_to_skip, plan_skip, prepare_store, request_skip, withdraw_skip
from raftkit_core.offline.store import open_store
from raftkit_core.testing.cluster import MemoryCluster, outcome
from raftkit_core.testing.simulation.sim_disk import SimDisk, SimLogStorage, SimSnapshotStorage
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.log_id import index_of
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.soundness import flaws
from selftest.nodes.durable_machines import DurableKv

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

VOTERS = ("n1", "n2", "n3")
SEEDS = seeds(4)


class Log:
    """A simulated log that a node does not take for one in memory, so that it writes receipts."""

    def __init__(self, disk, drops):
        self._log, self._drops = SimLogStorage(disk), drops

    def __getattr__(self, name):
        return getattr(self._log, name)

    async def save_identity(self, identity):
        await self._log.save_identity(
            msgspec.structs.replace(identity, skips=msgspec.UNSET) if self._drops else identity
        )


class Cluster(MemoryCluster):
    """Putting the key ``big`` raises ``error`` on the nodes in ``small``."""

    def __init__(self, folder, seed, durable):
        config = Config(snapshot_policy=LogsSinceLast(4), max_in_snapshot_log_to_keep=0, purge_batch_size=1)
        super().__init__(config=config)
        self.folder, self.random, self.durable = folder, Random(seed), durable
        self.small, self.dropping, self.error = set(), set(), MemoryError
        self.index = None
        """The index of the big write."""

    def disk(self, name):
        if name not in self.disks:
            disk = self.disks[name] = SimDisk(name, Random(self.random.random()))
            disk.at_once, disk.latency = 0.5, (0.001, 0.03)
        return self.disks[name]

    def machine(self, name):
        cluster = self

        class Machine(DurableKv if self.durable else KvStateMachine):
            def apply(self, batch):
                if name in cluster.small and any(each.command.key == "big" for each in batch.entries):
                    raise cluster.error
                return super().apply(batch)

        return Machine(self.disk(name)) if self.durable else Machine()

    def parts(self, name):
        return Log(self.disk(name), name in self.dropping), SimSnapshotStorage(self.disk(name))

    def context(self, name):
        return AdapterContext(name, clock=self.clock, data_dir=self.folder / name)

    async def start(self, *names):
        for name in names:
            await self.end(name)
            log, snapshots = self.parts(name)
            with suppress(Fatal):  # it may crash in its replay
                self.rafts[name] = await Raft.start(
                    name,
                    storage=log,
                    snapshots=snapshots,
                    state_machine=self.machine(name),
                    network=MemoryNetworkFactory(self.name, name),
                    config=self.config,
                    clock=self.clock,
                    entropy=Random(self.random.random()),
                    data_dir=self.folder / name,
                )

    async def end(self, *names):
        for name in names:
            if name in self.rafts:
                await self.kill(name)

    @property
    def running(self):
        return {name: raft for name, raft in self.rafts.items() if raft.fatal is None}

    async def write_big(self, small):
        """Let n1 propose the big write. Returns whether it was acknowledged."""
        self.small, n1 = set(small), self.raft("n1")
        self.index = n1.metrics().value.last_log_index + 1
        acknowledged = not isinstance(await outcome(n1.client_write(Put("big", b"1"), timeout=1)), RaftError)
        await asyncio.sleep(0.2)
        return acknowledged

    def store(self, name):
        return open_store(*self.parts(name), self.context(name))

    async def skip(self, *names, lost=()):
        for name in names:
            await self.end(name)
            async with self.store(name) as store:
                await prepare_store(store)
            async with self.store(name) as store:
                context, random_hex = self.context(name), f"{self.random.getrandbits(64):x}"
                entry = await entry_to_skip(store, self.machine(name), context, self.index)
                await request_skip(
                    store, await plan_skip(store, self.machine(name), context, entry.log_id, lost, random_hex)
                )

    async def withdraw(self, name):
        await self.end(name)
        async with self.store(name) as store:
            return await withdraw_skip(store, self.index)

    @property
    def skipping(self):
        return {name for name, disk in self.disks.items() if disk.identity.skipped}

    async def has_big(self):
        """Return for each running node whether it has the big write, once all have applied one more."""
        await asyncio.sleep(1.5)
        written = await next(iter(self.running.values())).write(Put("last", b""), timeout=10)
        await self.applied(written.log_id.index, *self.running)
        return {name: await raft.read(Get("big"), "stale") is not None for name, raft in self.running.items()}

    async def waits(self):
        await asyncio.sleep(2)
        applied = {raft.metrics().value.last_applied.index for raft in self.running.values()}
        return not self.skipping and applied == {self.index - 1}


@asynccontextmanager
async def founded(folder, voters=VOTERS, learners=(), *, seed=0, durable=False):
    cluster = Cluster(folder, seed, durable)
    try:
        await cluster.start(*voters, *learners)
        await cluster.raft("n1").initialize(cluster.members(*voters))
        while (leader := await cluster.leader(*voters)).id != "n1":
            await outcome(leader.transfer_leader("n1"))
        await leader.write(Put("first", b""))
        for name in learners:
            await leader.add_learner(name, cluster.address(name))
        await cluster.applied((await leader.write(Put("second", b""))).log_id.index)
        yield cluster
    finally:
        await cluster.close()


@pytest.mark.parametrize("durable", [False, True])
async def test_a_write_that_one_node_acknowledged_survives_a_skip_on_the_others(tmp_path, durable):
    async with founded(tmp_path, durable=durable) as cluster:
        assert await cluster.write_big(small=["n2", "n3"])
        await cluster.skip("n2", "n3")
        with pytest.raises(ConditionFailed, match="n1 has applied"):
            await cluster.skip("n1")
        await cluster.start("n2", "n3")
        assert await cluster.waits()
        cluster.small.clear()
        await cluster.start("n1")
        assert await cluster.has_big() == dict.fromkeys(VOTERS, True)


async def test_a_skip_waits_for_a_learner_that_is_down_and_is_then_for_good(tmp_path, caplog):
    async with founded(tmp_path, learners=["n4"]) as cluster:
        await cluster.end("n4")
        await cluster.write_big(small=cluster.disks)
        await cluster.skip(*VOTERS)
        await cluster.start(*VOTERS)
        assert await cluster.waits()
        assert "waits for n4 (does not answer)" in caplog.text
        await asyncio.sleep(3)
        assert (
            flaws(NodeAccess(cluster.raft("n1")).vitals())[0].text
            == "applies nothing until all members have confirmed a skip"
        )
        assert cluster.disk("n1").identity.format == 3, "older releases refuse the store"
        await cluster.start("n4")
        assert await cluster.has_big() == dict.fromkeys(cluster.disks, False)
        assert cluster.disk("n1").identity.format == 2
        with pytest.raises(ConditionFailed, match="has taken effect"):
            await cluster.withdraw("n1")
        with pytest.raises(ConditionFailed, match="has skipped entry"):
            await cluster.skip("n1")


async def test_a_withdrawal_on_one_node_ends_all_requests_while_a_member_is_down(tmp_path):
    async with founded(tmp_path) as cluster:
        await cluster.end("n3")
        await cluster.write_big(small=VOTERS)
        await cluster.skip("n1", "n2")
        await cluster.start("n1", "n2")
        assert await cluster.waits()
        assert await cluster.withdraw("n1") == ["n2"]
        cluster.small.clear()
        await cluster.start("n1")
        assert await cluster.has_big() == {"n1": True, "n2": True}


@pytest.mark.parametrize("has_applied", [False, True])
async def test_a_member_that_was_declared_lost_learns_the_skip_or_stops(tmp_path, has_applied):
    async with founded(tmp_path) as cluster:
        assert await cluster.write_big(small=VOTERS[has_applied:]) == has_applied
        await cluster.end("n1")
        await cluster.skip("n2")
        await cluster.skip("n3", lost=["n1"])
        await cluster.start("n2", "n3")
        for number in range(9):  # so that the entry is purged
            await cluster.raft("n2").write(Put(f"key{number}", b""), timeout=20)
        await cluster.start("n1")
        assert await cluster.has_big() == dict.fromkeys(VOTERS[has_applied:], False)
        assert isinstance(cluster.raft("n1").fatal, NeedsRejoin) == has_applied
        assert ("n1" in cluster.skipping) != has_applied


async def test_a_confirmation_holds_against_a_restart_and_a_snapshot(tmp_path):
    async with founded(tmp_path, voters=(*VOTERS, "n4", "n5")) as cluster:
        assert await cluster.write_big(small=["n2", "n3"])
        for number in range(9):
            await cluster.raft("n1").write(Put(f"key{number}", b""))
        await cluster.end(*cluster.disks)
        await cluster.skip("n2", lost=["n4", "n5"])
        cluster.small.clear()
        await cluster.start("n2")
        cluster.small.add("n3")
        cluster.disk("n3").committed = None  # or it would crash in its replay, before it is asked
        await cluster.start("n3")
        await asyncio.sleep(2)
        assert "n3" in cluster.running
        await cluster.end("n2")
        cluster.small.clear()
        await cluster.start("n3", "n4", "n5")
        await asyncio.sleep(2)
        assert cluster.raft("n3").metrics().value.last_applied.index < cluster.index
        await cluster.start("n1")
        assert await cluster.has_big() == dict.fromkeys(["n3", "n4", "n5", "n1"], True)


async def test_a_replaced_store_does_not_confirm_for_the_one_that_acknowledged(tmp_path):
    async with founded(tmp_path) as cluster:
        assert await cluster.write_big(small=["n2", "n3"])
        await cluster.end("n1")
        del cluster.disks["n1"]
        await cluster.skip("n2", "n3")
        await cluster.start(*VOTERS)
        await asyncio.sleep(2)
        assert not cluster.skipping


async def test_a_node_without_receipts_confirms_only_on_the_operators_word(tmp_path):
    async with founded(tmp_path) as cluster:
        await cluster.write_big(small=VOTERS)
        await cluster.skip("n2", "n3")
        await cluster.end("n1")
        (tmp_path / "n1" / "receipts").unlink()
        await cluster.start(*VOTERS)
        await asyncio.sleep(2)
        assert not cluster.skipping
        await cluster.skip("n1")
        await cluster.start("n1")
        assert await cluster.has_big() == dict.fromkeys(VOTERS, False)


@pytest.mark.parametrize("has_applied", [False, True])
async def test_a_skip_that_0_1_14_recorded_is_learned_unless_receipts_contradict_it(tmp_path, has_applied):
    async with founded(tmp_path) as cluster:
        await cluster.write_big(small=VOTERS[has_applied:])
        await cluster.end(*VOTERS)
        for disk in map(cluster.disk, ("n2", "n3")):
            disk.identity = disk.identity.skipping([disk.entry_at(cluster.index).log_id])
        cluster.disk("n1").committed = None
        await cluster.start(*VOTERS)
        await asyncio.sleep(2)
        assert (cluster.skipping, len(cluster.running)) == (set(VOTERS[has_applied:]), 3)


@pytest.mark.parametrize(
    ("lost", "why"), [(["n9"], "n9 cannot be"), (["n1"], "n1 cannot be"), (["n2", "n3"], "no majority")]
)
async def test_only_a_minority_of_other_members_can_be_declared_lost(tmp_path, lost, why):
    async with founded(tmp_path) as cluster:
        await cluster.write_big(small=VOTERS)
        with pytest.raises(ConditionFailed, match=why):
            await cluster.skip("n1", lost=lost)
        with pytest.raises(ConditionFailed, match="knows no request"):
            await cluster.withdraw("n1")


async def test_a_recovery_ends_the_former_requests_and_the_survivor_skips_alone(tmp_path):
    async with founded(tmp_path) as cluster:
        await cluster.write_big(small=VOTERS)
        await cluster.end(*VOTERS)
        await cluster.skip("n1")
        async with cluster.store("n1") as store:
            found = await look(store, await standing_of(store, cluster.machine("n1"), cluster.context("n1")))
            await apply_recovery(store, plan_recovery([found], random_hex="ab" * 16))
        await cluster.start("n1")
        assert not cluster.running
        await cluster.skip("n1")
        await cluster.start("n1")
        assert await cluster.has_big() == {"n1": False}


async def test_a_storage_that_drops_a_request_never_breaks_the_promise(tmp_path):
    async with founded(tmp_path) as cluster:
        await cluster.end("n3")
        await cluster.write_big(small=VOTERS)
        cluster.dropping = {"n2", "n3"}
        with pytest.raises(PluginError, match="drops the field skips"):
            await cluster.skip("n2")
        await cluster.skip("n1")
        await cluster.start("n1", "n3")
        assert await cluster.waits()
        with pytest.raises(IdentityError, match="dropped the field skips"):
            await cluster.start("n3")


@pytest.mark.parametrize(("error", "is_suggested"), [(MemoryError, True), (TimeoutError, False)])
async def test_a_time_out_suggests_no_skip(tmp_path, caplog, error, is_suggested):
    async with founded(tmp_path) as cluster:
        cluster.error = error
        await cluster.write_big(small=["n2"])
        for _ in range(2):
            await cluster.start("n2")
            await asyncio.sleep(1)
        assert "failed to apply" in caplog.text
        assert ("storage skip" in caplog.text) == is_suggested


class Story:
    """Random faults and commands of the operator, and what they allow."""

    def __init__(self, cluster):
        self.cluster, self.random = cluster, cluster.random
        self.acknowledged, self.lost = [], set()
        self.away = None
        """A member that stays down for a while."""
        self.withdrawn = set()
        """Nodes on which a withdrawal was reported as complete, and no skip was requested since."""

    async def restart(self, name):
        await self.cluster.start(name)

    async def start_all(self, _):
        await self.cluster.start(*sorted(self.cluster.disks.keys() - self.cluster.running.keys() - {self.away}))

    async def crash(self, name):
        await self.cluster.end(name)

    async def change_memory(self, name):
        self.cluster.small ^= {name}

    async def isolate(self, name):
        self.cluster.hub.isolate(name)

    async def heal(self, _):
        self.cluster.hub.heal()

    async def write(self, name):
        key = f"key{self.random.random()}"
        if name in self.cluster.running:
            await self.cluster.raft(name).write(Put(key, b""), timeout=0.3)
            self.acknowledged.append(key)

    async def join(self, _):
        leaders = [each for each in self.cluster.running.values() if each.metrics().value.state is ServerState.LEADER]
        if leaders and "n9" not in self.cluster.disks:
            await self.cluster.start("n9")
            self.lost.add("n9")  # it cannot have acknowledged the write, and may have to stop
            await leaders[0].add_learner("n9", self.cluster.address("n9"), timeout=0.5)

    async def skip(self, name, lost=()):
        await self.cluster.skip(name, lost=lost)
        self.lost.update(lost)
        self.withdrawn.discard(name)
        await self.cluster.start(name)

    async def declare(self, name):
        await self.skip(name, [self.away or self.random.choice(sorted(self.cluster.disks))])

    async def withdraw(self, name):
        if not await self.cluster.withdraw(name):
            self.withdrawn.add(name)
        await self.cluster.start(name)

    async def step(self):
        weights = {self.restart: 3, self.start_all: 3, self.crash: 2, self.change_memory: 1, self.isolate: 1}
        weights |= {self.heal: 2, self.write: 4, self.join: 0.5, self.skip: 7, self.declare: 1.5, self.withdraw: 2}
        (action,) = self.random.choices(list(weights), list(weights.values()))
        with suppress(RaftError):
            await action(self.random.choice(sorted(self.cluster.disks.keys() - {self.away})))
        await asyncio.sleep(self.random.choice([0, 0.005, 0.03, 0.3, 1]))
        assert not (self.cluster.skipping and self.withdrawn - self.lost), "withdrawn, and yet in effect"
        for name, raft in self.cluster.running.items():
            if self.cluster.disk(name).identity.pending_skips:
                assert index_of(raft.metrics().value.last_applied) < self.cluster.index, f"{name} broke its promise"


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.thorough(unless="^2$")
async def test_no_acknowledged_write_is_lost_among_crashes_skips_withdrawals_and_declarations(tmp_path, seed):
    learners = ["n4"] * (seed % 3 == 0)
    async with founded(tmp_path, learners=learners, seed=seed, durable=seed % 2) as cluster:
        story, members = Story(cluster), (*VOTERS, *learners)
        cluster.hub.latency = cluster.random.choice([0, 0.002, 0.02])
        small = [each for each in members if cluster.random.random() < (0.6 if each == "n1" else 0.9)]
        is_acknowledged = await cluster.write_big(small)
        await cluster.end("n1")
        story.away = cluster.random.choice(["n1", *members])
        for number in range(40):
            await story.step()
            if number > 10 and cluster.random.random() < (0.2 if cluster.skipping else 0.05):
                if story.away is None:
                    break
                story.away = None
        story.away = None
        cluster.small.clear()
        cluster.hub.heal()
        await story.start_all(None)
        await asyncio.sleep(3)
        stopped = {name: raft.fatal for name, raft in cluster.rafts.items() if raft.fatal is not None}
        assert all(isinstance(error, NeedsRejoin) and name in story.lost for name, error in stopped.items()), stopped
        leader = await cluster.leader(*(each for each in VOTERS if each in cluster.running))
        await cluster.end(*(cluster.disks.keys() - leader.metrics().value.membership.membership.nodes.keys()))
        (has_big,) = set((await cluster.has_big()).values())
        assert has_big or not is_acknowledged or "n1" in story.lost
        assert not (cluster.skipping and (has_big or story.withdrawn - story.lost))
        for raft in cluster.running.values():
            assert all([await raft.read(Get(key), "stale") for key in story.acknowledged])
        assert len({raft.machine.digest() for raft in cluster.running.values()}) == 1
