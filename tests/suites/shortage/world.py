"""Nodes with their HTTP transport in virtual time, a supervisor that restarts them, and the oracle."""

import asyncio
import logging
import random
import re
import shutil
from contextlib import suppress
from contextvars import copy_context
from traceback import format_exception, walk_tb

import aiohttp
from failures import is_ours

from raftkit_core import Config, Node, load_plugins, open_raft
from raftkit_core.errors import RaftError
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.testing.virtual_time import OWNER, VirtualClock
from raftkit_http import Client

VOTERS = ("n1", "n2", "n3")
CONFIG = Config(
    heartbeat_interval_ms=1000,
    leader_lease_ms=4000,
    election_timeout_min_ms=4000,
    election_timeout_max_ms=8000,
    max_in_snapshot_log_to_keep=0,
    purge_batch_size=1,
)
PLUGINS = load_plugins()
PLUGINS.try_find("storage", "none")  # imports all plugins, once for all runs
BLAMES_DATA = re.compile(r"StorageCorrupt|StoreLostWrites|LevelMismatch|is damaged|found damage|differs|does not fit")
NAMES_CAUSE = re.compile(r"MemoryError|Too many open files|start (a|new) thread")


class World(logging.Handler):
    """n1 leads at first. Only the victim has files, and the other nodes keep their data in memory."""

    def __init__(self, scenario, shortage, folder):
        super().__init__(logging.WARNING)
        self.scenario = scenario
        self.app = scenario.app
        self.victim = scenario.victim
        self.shortage = shortage
        self.folder = folder
        self.nodes = {}
        self.outcomes = {}
        """What the writer of each name was told."""
        self.stops = 0
        self.findings = []

    async def run(self):
        logging.getLogger().addHandler(self)
        asyncio.get_running_loop().set_exception_handler(self._on_unhandled)
        for node_id in VOTERS:
            await self.start(node_id)
        await self.on("n1", lambda raft: raft.initialize({each: Node(self.url(each)) for each in VOTERS}))
        await self.until(lambda: self.nodes["n1"].is_leader, "a first leader")
        await self.connect(VOTERS)
        await self.scenario.steps(self)
        self.shortage.is_armed = False
        await self._judge()

    # --- steps --------------------------------------------------------------------------------------------------------

    def url(self, node_id):
        return f"http://{asyncio.get_running_loop().network.ip_of(node_id)}:7000"

    async def connect(self, node_ids):
        self.client = await Client([self.url(each) for each in node_ids], timeout=60, retry_writes=True).__aenter__()

    def on(self, node_id, work):
        """Await ``work(raft)`` in the process of that node."""

        async def run():
            return await work(self.nodes.get(node_id))

        context = copy_context()
        context.run(OWNER.set, node_id)
        return asyncio.create_task(run(), context=context)

    async def start(self, node_id):
        machine = self.app.machine
        parts = {"storage": "memory:", "state_machine": "kv" if isinstance(machine, str) else machine}
        if node_id == self.victim:
            parts = {"storage": self.scenario.storage, "state_machine": machine, "data_dir": self.folder / node_id}
        parts |= {"entropy": random.Random(random.random()), "clock": VirtualClock(asyncio.get_running_loop())}
        self.nodes[node_id] = await self.repeat_once(
            node_id, lambda _: open_raft(node_id, network=self.url(node_id), config=CONFIG, plugins=PLUGINS, **parts)
        )

    async def repeat_once(self, node_id, work, *, is_command=False):
        """A host program may try again. A command ends first, as does a process without memory for an object."""
        try:
            return await self.on(node_id, work)
        except Exception as error:
            self._check_stop(node_id, error)
        if is_command or self.shortage.target.kind == "object":
            self._drop_locks(self.folder / node_id)
        return await self.on(node_id, work)

    def _drop_locks(self, folder):
        """As the end of a process does. The content of the files stays as the failure has left it."""
        if folder.exists():
            shutil.copytree(folder.rename(self.folder / "locked"), folder)

    async def stop(self, node_id):
        if (error := self.nodes[node_id].fatal) is not None:
            self._check_stop(node_id, error)
        await self.on(node_id, lambda raft: raft.shutdown())
        del self.nodes[node_id]

    async def sleep(self, seconds):
        await asyncio.sleep(seconds)
        for node_id in [node_id for node_id, raft in self.nodes.items() if raft.fatal]:
            await self.stop(node_id)
            await self.start(node_id)

    async def until(self, look, what):
        for seconds in (0, 0.05, 0.2, *[1] * 10, *[5] * 30):
            await self.sleep(seconds)
            found = look()
            if await found if asyncio.iscoroutine(found) else found:
                return
        raise AssertionError(f"waited in vain for {what}")

    async def attempt(self, call):
        """Return the outcome of a call that the shortage may fail, and its result."""
        try:
            async with asyncio.timeout(200) as patience:
                told = "applied", await call
        except Exception as error:
            assert not patience.expired(), "a call has ignored its timeout"
            if not self.shortage.struck_in:
                raise
            self._check_text(repr(error))
            told = getattr(error, "outcome", "unknown"), None
        await self.sleep(0.05)
        return told

    async def write(self, name, call=None):
        self.outcomes[name], _ = await self.attempt(call or self.app.add(self.client, name))

    async def plain_http(self, method, path, body):
        async with aiohttp.request(
            method, self.url(self.victim) + path, json=body, timeout=aiohttp.ClientTimeout(60)
        ) as response:
            if not response.ok:
                error = (await response.json())["error"]
                raise RaftError(error["message"], outcome=error["outcome"])

    def metrics(self, node_id):
        return self.nodes[node_id].metrics().value

    async def snapshot(self, node_id):
        applied = self.metrics(node_id).applied_index

        async def trigger(raft):
            raft.trigger().snapshot()

        async def is_built():
            await self.attempt(self.on(node_id, trigger))
            return (built := self.metrics(node_id).snapshot) and built.index >= applied

        await self.until(is_built, f"a snapshot of {node_id}")

    async def catch_up(self):
        await self.until(
            lambda: len({self.metrics(each).applied_index for each in self.nodes}) == 1, "a node that lags"
        )

    # --- the oracle ---------------------------------------------------------------------------------------------------

    def emit(self, record):
        self._check_text(record.getMessage())

    def _check_text(self, text):
        if BLAMES_DATA.search(text):
            self.findings.append(f"the data is blamed: {text}")

    def _check_stop(self, node_id, error):
        self.stops += 1
        text = "".join(format_exception(error, limit=0, chain=False))
        self._check_text(text)
        if node_id != self.victim or not NAMES_CAUSE.search(text):
            self.findings.append(f"{node_id} stops without naming a shortage: {text}")

    def _on_unhandled(self, loop, context):
        frames = walk_tb(getattr(context.get("exception"), "__traceback__", None))
        paths = [frame.f_code.co_filename for frame, _ in frames if is_ours(frame)]
        if "/runtime/" in next((path for path in paths if not path.endswith("reply.py")), ""):
            self.findings.append(f"a callback of the runtime has only logged its error: {context['message']}")

    def check_names(self, names):
        for name, outcome in self.outcomes.items():
            allowed = {"applied": [1], "not_applied": [0]}.get(outcome, [0, 1])
            assert names[name] in allowed, f"{name!r} is there {names[name]} times, after the outcome {outcome}"

    async def _judge(self):
        """The cluster works, its nodes are equal, each caller was told the truth, and so it is after a restart."""
        await self.sleep(1.1)
        await self.on(self.victim, lambda raft: raft.wait(60).metrics(lambda now: now.current_leader, "a leader"))
        await self.app.add(self.client, "expires last", ttl=1)
        await self.until(self._has_expired, "an expiry")
        await self._compare()
        if self.scenario.uses_snapshots:
            await self.snapshot(self.victim)
        await self.stop(self.victim)
        await self.start(self.victim)
        await self._compare()

    async def _has_expired(self):
        """A timer whose command has failed is parked, which ``health`` shows."""
        with suppress(RaftError):
            names, _ = await self.on(self.victim, lambda raft: self.app.read(raft, "linearizable"))
            status = await self.on(self.victim, lambda raft: raft.status())
            return sum(name.startswith("expires") for name in names) <= status.failed_timers
        return False

    async def _compare(self):
        async def look(raft):
            status = await raft.status(digest=True)
            assert status.digest
            assert not status.needs_rejoin
            locks = [(each.name, each.held, each.waiting) for each in (await raft.list_places()).lines]
            members = raft.metrics().value.membership
            return *await self.app.read(raft, "stale"), status.digest, NodeAccess(raft).session_count, locks, members

        await self.catch_up()
        first, *others = [await self.on(node_id, look) for node_id in self.nodes]
        assert others == [first] * len(others), f"the nodes are not equal: {first} {others}"
        self.check_names(first[0])
