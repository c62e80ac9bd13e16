"""Simulated clients that use leases, conditional transactions, ranges and watches, and the checks of what they see.

A model (``kv_model.py``) follows the committed log. These clients write without sessions, so every committed command
is applied.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any

from raftkit_core.errors import LeaseNotFound, RaftError, Stopped, WaitTimeout
from raftkit_core.kv.codec import KvCodec
from raftkit_core.node.raft import Raft
from raftkit_core.system.machine import SYSTEM_MACHINE, SystemMachine
from raftkit_core.testing.simulation.script import RuntimeAction
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.types.entry import NORMAL, decode_envelope, decode_membership, first_levels
from raftkit_core.types.ids import NodeId
from raftkit_core.types.keys import Compare, ExpireLeases, If, IfResult, KeyChange, ListLeases, Range, Revoke
from raftkit_core.types.kv import KV_MACHINE, Put
from raftkit_core.types.log_id import index_of
from selftest.nodes.kv_model import KEYS, KvModel, RandomCommands, Records, matches, read

KEY_OPERATIONS = frozenset({"hold_lease", "renew_lease", "put_ttl", "change_keys", "read_range", "watch_range"})
TTLS = (0.3, 0.6, 1.2, 2.5)
"""The times to live of leases, in seconds: from less than an election to several."""
STEADY_TTL = 0.9
STEADY_KEEP_ALIVES = 15
"""A holder that renews its lease steadily does so for longer than a state machine hangs."""
END_SECONDS = max(TTLS) + 2.0
"""Seconds within which a healthy cluster must have ended all leases (rule V40)."""

_CODEC = KvCodec()


class SimKeys:
    """The clients of level 3 of ``kv/1`` in one simulation. ``judged`` counts what was compared with the model."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._model = KvModel()
        self._index = -1
        """The last log index that the model has applied."""
        self._results: dict[int, Any] = {}
        self._states: list[tuple[int, Records]] = [(-1, {})]
        self._changes: list[KeyChange] = []
        self._acknowledged = 0
        """The greatest revision that a client has been told."""
        self._relied_on_until: dict[int, float] = {}
        self._expired_at: dict[int, float] = {}
        self.judged = 0
        sim.oracle.on_results = self._check_results

    # --- the model ----------------------------------------------------------------------------------------------------

    def _follow(self, upto: int) -> None:
        """Apply the committed entries up to the index ``upto`` to the model. The oracle may learn late of the
        commit of an entry, but not if a state machine has applied it."""
        while self._index < min(upto, self._sim.oracle.committed_index):
            self._index += 1
            entry = self._sim.oracle.committed[self._index]
            if entry.kind == NORMAL and (envelope := decode_envelope(entry.payload)).machine == KV_MACHINE:
                self._apply(_CODEC.decode_command(envelope.body))
            elif levels := first_levels(entry):
                system = SystemMachine()
                system.raise_level(SYSTEM_MACHINE, levels[SYSTEM_MACHINE], entry.index)
                system.choose_id_base(decode_membership(entry.payload))
                self._model.id_base = system.id_base

    def _apply(self, command: Any) -> None:
        model, seen = self._model, self._sim.trace.seen
        for lease_id in filter(model.has_lease, command.leases if isinstance(command, ExpireLeases) else ()):
            self._expired_at[lease_id] = self._sim.now
            self._check_reliance(lease_id)
            seen("lease.expired")
        result, changes = model.apply(self._index, command)
        self._results[self._index] = result
        self._states.append((self._index, model.records))
        self._changes += changes
        self.judged += 1
        if isinstance(result, type):
            seen("keys.refused")
        elif isinstance(result, IfResult):
            seen("if.then" if result.succeeded else "if.otherwise")
        elif isinstance(command, Revoke):
            seen("lease.revoked")

    def _records_at(self, revision: int) -> Records:
        self._follow(revision)
        return self._states[bisect_right(self._states, revision, key=lambda state: state[0]) - 1][1]

    def _check_results(self, node: NodeId, results: Mapping[int, Any]) -> None:
        """S60: the results of ``node`` are those of the model."""
        for index, result in results.items():
            self._follow(index)
            if (type(result) if isinstance(result, Exception) else result) != self._results[index]:
                self._sim.oracle.breach("S60", node, f"gives {result!r} at {index}, not {self._results[index]!r}")

    def _rely(self, lease_id: int, sent_at: float, seconds: float) -> None:
        """Record that a client may rely on a lease for ``seconds`` from its request on, less the clock drift."""
        until = sent_at + seconds * (1 - self._sim.config.max_clock_drift)
        self._relied_on_until[lease_id] = max(until, self._relied_on_until.get(lease_id, 0.0))
        self._check_reliance(lease_id)

    def _check_reliance(self, lease_id: int) -> None:
        """S61: the lease has not expired during a time for which the cluster promised it."""
        at, until = self._expired_at.get(lease_id), self._relied_on_until.get(lease_id, 0.0)
        if at is not None and at < until:
            self._sim.oracle.breach("S61", "", f"lease {lease_id} expired at {at:.3f} s, promised until {until:.3f} s")

    # --- the clients --------------------------------------------------------------------------------------------------

    async def call(self, action: RuntimeAction, *, node: NodeId, timeout: float) -> None:
        """Do one of the ``KEY_OPERATIONS``, beginning at ``node``."""
        random = Random(action.pick)
        commands = RandomCommands(random, self._model, round(random.choice(TTLS) * 1000))
        with suppress(RaftError):
            raft = self._raft(node)
            if action.kind == "hold_lease":
                await self._hold_lease(raft, random, timeout)
            elif action.kind == "renew_lease":
                await self._renew_lease(raft, timeout)
            elif action.kind == "put_ttl":
                sent_at, ttl = self._sim.now, random.choice(TTLS)
                done = await raft.kv_put(random.choice(KEYS), b"ttl", ttl=ttl, timeout=timeout)
                self._rely(self._model.id_base + done.revision, sent_at, ttl)
            elif action.kind == "change_keys":
                command = commands.command() if action.pick % 50 else _compare_after_put(random.choice(KEYS))
                written = await raft.write(command, timeout=timeout)
                self._acknowledged = max(self._acknowledged, written.log_id.index)
            elif action.kind == "read_range":
                await self._read(raft, commands.range(), timeout)
            else:
                await self._watch(raft, commands, random)

    def _raft(self, node: NodeId) -> Raft:
        if not self._sim.is_up(node):
            raise Stopped(f"{node} is down", outcome="not_applied")
        return self._sim.raft(node)

    async def _hold_lease(self, raft: Raft, random: Random, timeout: float) -> None:
        """Grant a lease, attach a key and keep it alive, often at the last moment. Then revoke or abandon it."""
        sim, node = self._sim, raft.id
        sent_at, ttl = sim.now, random.choice(TTLS)
        lease = await raft.lease_grant(ttl, timeout=timeout)
        self._rely(lease.id, sent_at, ttl)
        with suppress(RaftError):
            await raft.kv_put(random.choice(KEYS), b"held", lease=lease.id, timeout=timeout)
        for _ in range(random.randint(0, 12)):
            await asyncio.sleep(ttl * random.choice((0.2, 0.3, 0.5, random.uniform(0.95, 1.2))))
            node, sent_at = random.choice([node, node, random.choice(sim.ids)]), sim.now
            try:
                if random.random() < 0.15:
                    status = await self._raft(node).lease_status(lease.id, timeout=timeout)
                else:
                    status = await self._raft(node).lease_keep_alive(lease.id, timeout=timeout)
                    sim.trace.seen("lease.kept")
            except LeaseNotFound:
                sim.trace.seen("lease.not_found")
                self._follow(sim.oracle.committed_index)
                if self._model.has_lease(lease.id):
                    sim.oracle.breach("S61", node, f"denies lease {lease.id}, which exists")
                return
            except RaftError:
                continue
            if status.remaining_ms:
                self._rely(lease.id, sent_at, status.remaining_ms / 1000)
        if random.random() < 0.3:
            await self._raft(node).lease_revoke(lease.id, timeout=timeout)

    async def _renew_lease(self, raft: Raft, timeout: float) -> None:
        """Grant a lease, and send a keep-alive several times in each time to live, even if no response comes. One that
        reaches the leader in time shows that the holder is alive, so the lease must last another time to live."""
        sim, ttl = self._sim, STEADY_TTL
        sent_at = sim.now
        lease = await raft.lease_grant(ttl, timeout=timeout)
        self._rely(lease.id, sent_at, ttl)
        for _ in range(STEADY_KEEP_ALIVES):
            sent_at = sim.now
            if (leader := sim.leader_now()) is None or sent_at >= self._relied_on_until[lease.id]:
                return
            self._rely(lease.id, sent_at, ttl)
            with suppress(RaftError):
                await sim.raft(leader).lease_keep_alive(lease.id, timeout=ttl / 10)
            await asyncio.sleep(sent_at + ttl / 3 - sim.now)

    async def _read(self, raft: Raft, query: Range, timeout: float) -> None:
        """S62: the result is that of the model at its revision, and no earlier response had a later revision."""
        sim, acknowledged = self._sim, self._acknowledged
        found = await raft.kv_range(query, timeout=timeout)
        self._acknowledged = max(self._acknowledged, found.revision)
        # The node's own commit index lags while it installs a snapshot.
        committed = max(index_of(raft._core.engine.state.committed), sim.oracle.committed_index)
        if not acknowledged <= found.revision <= committed:
            told = f"a client was told {acknowledged}, and {committed} is committed"
            sim.oracle.breach("S62", raft.id, f"reads at {found.revision}; {told}")
        # A durable machine may show a batch before it has finished it, and so before the oracle knows of it.
        await sim.eventually(lambda: sim.oracle.committed_index >= found.revision, "the commit", timeout)
        if found != (due := read(self._records_at(found.revision), query, found.revision)):
            sim.oracle.breach("S62", raft.id, f"answers {query} with {found}, not {due}")
        sim.trace.seen("range.read")
        self.judged += 1

    async def _watch(self, raft: Raft, commands: RandomCommands, random: Random) -> None:
        """S63: up to its position, a watch from a recent revision has exactly the changes of the model."""
        keys, first = commands.keys(), max(self._acknowledged - random.randint(0, 30), 1)
        watch, found = await raft.resume_watch_range(keys, first), list[KeyChange]()
        for _ in range(3):
            found += await watch.take(random.choice((1, 4, 256)), timeout=0.05)
            self._follow(watch.position)
            due = [each for each in self._changes if first <= each.revision <= watch.position]
            if found != (due := [each for each in due if matches(keys, each.key)]):
                self._sim.oracle.breach("S63", raft.id, f"watches {keys} from {first}: {found}, not {due}")
        self._sim.trace.seen("watch.changes" if found else "watch.nothing")
        self.judged += 1

    # --- the end ------------------------------------------------------------------------------------------------------

    async def check_ending(self, nodes: Sequence[NodeId]) -> None:
        """V40: all leases end, since no client is left. S60: ``nodes`` then have the records of the model."""
        sim = self._sim
        try:
            await sim.eventually(lambda: not self._model.leases, "the end of all leases", END_SECONDS)
            await sim.eventually(lambda: sim.agreed(nodes), "the same state on all nodes")
        except WaitTimeout as error:
            sim.oracle.breach("V40", "", f"{self._model.leases}: {error}")
            return
        for node in filter(sim.is_up, nodes):
            machine = sim.raft(node).machine
            records = {record.key: record for record in machine.query(Range()).records}
            if records != self._model.records or machine.query(ListLeases()):
                sim.oracle.breach("S60", node, f"ends with {records}, not {self._model.records}")


def _compare_after_put(key: str) -> If:
    """A nested comparison that must not see the put before it. Random commands hardly ever have one."""
    return If(then=[Put(key, b"nested"), If([Compare(key, "value", "==", b"nested")])])
