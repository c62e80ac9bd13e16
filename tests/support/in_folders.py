"""A cluster in one process whose nodes keep their data in real folders, so that they can stop and start again."""

import asyncio
import re
from contextlib import asynccontextmanager

from live_folders import contents
from waiting import eventually

from raftkit_core import AutopilotPolicy, Config, Node, open_raft
from raftkit_core.admin.health import ClusterStatus
from raftkit_core.errors import Stopped
from raftkit_core.testing.inside import Inside
from raftkit_core.types.kv import Put

FAST = {
    "heartbeat_interval_ms": 40,
    "leader_lease_ms": 300,
    "election_timeout_min_ms": 300,
    "election_timeout_max_ms": 500,
}
HUB = "memory:folders"
POLICY = AutopilotPolicy(3, ("n*",), stable_after_ms=200)


def flip(path, offset=None):
    """Change one bit of a file in place; by default in its middle."""
    with path.open("r+b") as file:
        offset = path.stat().st_size // 2 if offset is None else offset
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1]))


def flip_text(folder, text):
    """Change one bit of ``text`` wherever it is below ``folder``. A database may hold stale copies of a row."""
    found = [(path, each.start()) for path, data in contents(folder).items() for each in re.finditer(text, data)]
    assert found
    for path, offset in found:
        flip(folder / path, offset)


def value_of(number):
    return f"<value {number}>".encode().ljust(200, b".")


class InFolders:
    """``settings`` are fields of ``Config``, and ``options`` go to ``open_raft``. Without ``urls``, nodes use ``HUB``.

    ``async with`` stops the nodes at its end. A node that has failed fails the test, unless ``may_fail``.
    """

    def __init__(self, root, count, *, urls=(), settings=(), may_fail=False, **options):
        self.root = root
        self.ids = [f"n{number}" for number in range(1, count + 1)]
        self.urls = dict(zip(self.ids, urls, strict=False))
        self.rafts = {}
        self.options = {"storage": "segments:log"} | options
        self.settings = dict(settings)
        self.may_fail = may_fail
        self.written = 0

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await asyncio.gather(*map(self._shut_down, self.rafts.values()))

    async def _shut_down(self, raft):
        failure = raft.fatal
        await raft.shutdown()
        assert self.may_fail or isinstance(failure, Stopped | None), failure

    def folder(self, node_id):
        return self.root / node_id

    def address(self, node_id):
        return self.urls.get(node_id, f"{HUB}/{node_id}")

    async def start(self, node_id, *, options=(), **settings):
        self.rafts[node_id] = await open_raft(
            node_id,
            network=self.urls.get(node_id, HUB),
            data_dir=self.folder(node_id),
            config=Config(**self.settings | settings),
            **self.options | dict(options),
        )
        return self.rafts[node_id]

    async def start_all(self, **options):
        for node_id in self.ids:
            await self.start(node_id, **options)

    async def initialize(self):
        """Make all nodes voters, and return the leader."""
        await self.rafts["n1"].initialize({node_id: Node(self.address(node_id)) for node_id in self.ids})
        return await self.leader()

    async def stop(self, *node_ids):
        for node_id in node_ids:
            await self._shut_down(self.rafts.pop(node_id))

    @property
    def followers(self):
        return [node_id for node_id, raft in self.rafts.items() if not Inside(raft).engine.is_leader]

    async def leader(self):
        return await eventually(lambda: next((raft for raft in self.rafts.values() if raft.is_leader), None), 40)

    async def follower(self):
        leader = await self.leader()
        return next(raft for raft in self.rafts.values() if raft is not leader)

    async def write(self, count):
        """Write ``count`` more keys, and wait until the members that run have applied them."""
        leader = await self.leader()
        for start in range(self.written, self.written + count, 20):
            stop = min(start + 20, self.written + count)
            responses = await leader.write_many([Put(f"k{number}", value_of(number)) for number in range(start, stop)])
        self.written += count
        for raft in self.rafts.values():
            if raft.metrics().value.needs_rejoin is None:
                await raft.wait(60).applied_index_at_least(responses[-1].log_id.index)

    async def snapshot(self, raft):
        applied = raft.metrics().value.last_applied
        raft.trigger().snapshot()
        await eventually(lambda: (built := raft.metrics().value.snapshot) and built.index >= applied.index)

    async def has_all_keys(self, node_id):
        """Wait until the node's own state has every key."""

        async def look():
            found = await self.rafts[node_id].kv_list("k", limit=10_000, consistency="stale")
            return {each.key: each.value for each in found} == wanted

        wanted = {f"k{number}": value_of(number) for number in range(self.written)}
        await eventually(look)

    async def status(self):
        answers = dict.fromkeys(self.ids) | {node_id: await raft.status() for node_id, raft in self.rafts.items()}
        return ClusterStatus(next(each for each in answers.values() if each), answers, {})


def damage_events(raft):
    return [event.message for event in raft.events() if event.kind == "damage"]


@asynccontextmanager
async def in_folders(root, count=3, *, storage="segments:log", state_machine="kv", policy=None, **settings):
    """Yields a cluster with short timeouts, for the tests of damaged and deleted files."""
    adapters = {"storage": storage, "state_machine": state_machine}
    async with InFolders(root, count, settings=FAST | settings, may_fail=True, **adapters) as cluster:
        cluster.options["join"] = [cluster.address(each) for each in cluster.ids]
        await cluster.start_all()
        leader = await cluster.initialize()
        if policy is not None:
            await leader.set_autopilot(policy)
        # This late save replaces the manifest, and would undo a test's damage to it.
        await eventually(lambda: all(raft._identity.current.levels for raft in cluster.rafts.values()))
        yield cluster
