"""Helpers for the state machine cases, and the hooks that an adapter's author overrides."""

import copy
import random
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeAlias

import msgspec
import pytest

from raftkit_core.errors import CommandRejected
from raftkit_core.plugins import load_plugins
from raftkit_core.state_machine.capture import capture
from raftkit_core.state_machine.effects import EffectMachine
from raftkit_core.state_machine.interface import AppliedEntry, AppliedState, NoneRefused, RaftStateMachine
from raftkit_core.testing.conformance.kit import ConformanceKit, changed, not_shown, settled, within
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.kv import KV_MACHINE, CompareAndSet, Delete, ListKeys, Put
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import Membership, Node, StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import LeaderId

Opener: TypeAlias = Callable[[], RaftStateMachine]
"""A function that returns a new state machine object for the same storage at each call. A durable machine then finds
its earlier state; an in-memory machine starts empty."""

Record: TypeAlias = tuple[bytes, bytes | None]

CHUNK_BYTES_MAX = 1024 * 1024
ENTRIES_PER_BATCH = 3
WRITE_S = 30.0
"""Seconds after which a batch counts as blocked."""


class MadeBatch:
    """A test double for ``ApplyBatch``, the entries that a state machine applies in one call.

    A durable machine calls :meth:`seal` with the results of the commands, and must store the ``records`` that it gets
    back. ``sealed`` keeps the results of each such call, for the test to check.
    """

    def __init__(
        self,
        entries: Sequence[AppliedEntry],
        last_index: int,
        *,
        membership: StoredMembership | None = None,
        records: Sequence[Record] = (),
    ) -> None:
        self.entries = entries
        self.last_log_id = log_id(last_index)
        self.membership = membership
        self.records = records
        self.sealed: list[Sequence[Any]] = []

    def seal(self, results: Sequence[Any]) -> Sequence[Record]:
        self.sealed.append(list(results))
        return self.records


def log_id(index: int) -> LogId:
    return LogId(LeaderId(1, "n1"), index)


def batch_of(start: int, commands: Sequence[Any], **more: Any) -> MadeBatch:
    """Build a batch of ``commands`` from index ``start`` on. Without commands it stands for one blank entry."""
    entries = [AppliedEntry(log_id(index), index * 10, command) for index, command in enumerate(commands, start)]
    return MadeBatch(entries, start + max(len(commands), 1) - 1, **more)


def batches_of(commands: Sequence[Any], size: int, *, start: int = 1) -> list[MadeBatch]:
    return [batch_of(start + at, commands[at : at + size]) for at in range(0, len(commands), size)]


def membership_at(index: int, *nodes: str) -> StoredMembership:
    members = {node: Node(f"memory:{node}", store_id="5a" * 16, tags={"rack": node}) for node in nodes}
    return StoredMembership(log_id(index), Membership.of([nodes], members))


JOINT = StoredMembership(
    LogId(LeaderId(7, "n2"), 90),
    Membership.of(
        [("n1", "n2"), ("n2", "n3")],
        {
            node: Node(f"memory:{node}", f"memory:api-{node}", "5a" * 16, {"zone": "ü"})
            for node in ("n1", "n2", "n3", "n4")
        },
    ),
)
"""A membership with two sets of voters, a learner, and every field of a member."""


def meta_at(index: int, membership: StoredMembership | None = None) -> SnapshotMeta:
    return SnapshotMeta(log_id(index), membership or membership_at(0, "n1"), "aa", time_ms=index * 10)


async def apply(machine: RaftStateMachine, batch: MadeBatch) -> Sequence[Any]:
    """Apply ``batch`` and return its results. The machine's ``apply`` may return them at once or as an awaitable."""
    async with within(WRITE_S, "apply returns"):
        if isinstance(machine, EffectMachine) and machine.cluster_level >= machine.leader_runs_from:
            batch = await _with_effects(machine, batch)
        done: Sequence[Any] = await settled(machine.apply(batch))
    if isinstance(done, NoneRefused):
        assert not any(isinstance(result, Exception) for result in done), "M2: a refusal among results without refusals"
    return done


async def _with_effects(machine: EffectMachine, batch: MadeBatch) -> MadeBatch:
    """Run the commands of ``batch`` as a leader does, and return a batch of their effects."""
    copy = await machine.working_copy()
    entries = []
    for entry in batch.entries:
        effect = copy.run(entry.command, entry.log_id.index, entry.time_ms)
        copy.keep()
        entries.append(AppliedEntry(entry.log_id, entry.time_ms, machine.decode_effect(effect)))
    return MadeBatch(entries, batch.last_log_id.index, membership=batch.membership, records=batch.records)


async def apply_all(machine: RaftStateMachine, batches: Iterable[MadeBatch]) -> list[Any]:
    """Apply all batches, and return their results in a form that can be compared."""
    return [comparable(result) for batch in batches for result in await apply(machine, batch)]


def comparable(result: Any) -> Any:
    """Replace an exception by its type name and message, because exceptions never compare equal."""
    return (type(result).__name__, str(result)) if isinstance(result, Exception) else result


async def chunks_of(machine: RaftStateMachine) -> list[bytes]:
    return [chunk async for chunk in await capture(machine)]


async def snapshot_of(machine: RaftStateMachine) -> bytes:
    return b"".join(await chunks_of(machine))


async def fingerprint(machine: RaftStateMachine) -> Any:
    """Return the machine's digest, or the bytes of its snapshot if it has no digest."""
    found = await settled(machine.digest())
    return await snapshot_of(machine) if found is None else found


async def answers(machine: RaftStateMachine, queries: Sequence[Any]) -> list[Any]:
    found = []
    for query in queries:
        try:
            answer = await settled(machine.query_in_steps(query))
        except CommandRejected as refusal:
            answer = comparable(refusal)
        with suppress(TypeError):  # such as a memoryview
            answer = copy.deepcopy(answer)  # it may be a part of the state, which later commands change
        found.append(answer)
    return found


async def stream(chunks: Iterable[bytes], error: Exception | None = None) -> AsyncIterator[bytes]:
    """Yield ``chunks``, then raise ``error`` if given: damage to a snapshot is often detected only at its end."""
    for chunk in chunks:
        yield chunk
    if error is not None:
        raise error


class Step(msgspec.Struct, frozen=True):
    """One write that another process can repeat: a batch of encoded commands from index ``start`` on, or the restore of
    ``snapshot`` in its place. Each step changes the membership and the records too."""

    start: int
    commands: list[bytes]
    snapshot: list[bytes] | None = None

    def applied_state(self) -> AppliedState:
        """Return what a durable machine must report after this step."""
        records = {b"start": b"%d" % self.start, b"r%d" % self.start: b""}
        membership = membership_at(self.start, "n1", f"m{self.start}")
        return AppliedState(log_id(self.start + len(self.commands) - 1), membership, records)

    async def perform(self, machine: RaftStateMachine) -> list[bytes]:
        """Returns the encoded results, or the messages of refusals."""
        state = self.applied_state()
        codec = machine.codec
        if self.snapshot is not None:
            meta = meta_at(self.start + len(self.commands) - 1, state.membership)
            await machine.restore_all(meta, stream(self.snapshot), state.records)
            return []
        records = [(b"r%d" % (self.start - ENTRIES_PER_BATCH), None), *state.records.items()]
        commands = [codec.decode_command(body) for body in self.commands]
        results = await apply(machine, batch_of(self.start, commands, membership=state.membership, records=records))
        return [str(each).encode() if isinstance(each, Exception) else codec.encode_result(each) for each in results]


class StateMachineCase(ConformanceKit):
    """Hooks for the author of a state machine.

    Set ``url`` or override :meth:`opener`. Unless the machine implements the built-in key-value store ``kv/1``, also
    override :meth:`commands`. Overriding the other hooks enables more cases.
    """

    interface = RaftStateMachine
    url: str | None = None
    """Name or URL of a plugin's machine, as in ``--state-machine``. A relative path is resolved in ``folder``."""

    def opener(self) -> Opener:
        """Return a function that creates state machine objects, all for the same new, empty storage."""
        if self.url is None:
            raise NotImplementedError("give url = '…' or opener() in the subclass")
        return _PluginOpener(*self.new_place(self.url))

    def commands(self, count: int) -> list[Any]:
        """Return ``count`` valid commands, the same ones at every call. The machine may reject some of them.

        The default returns commands of the key-value machine ``kv/1``.
        """
        rng = random.Random(7)
        made: list[Any] = []
        for number in range(count):
            key, value = f"k{rng.randrange(max(count // 4, 8)):04}", b"%d" % number * rng.randrange(1, 9)
            made.append(
                rng.choice(
                    [
                        Put(key, value),
                        Put(f"ü{number}\x00", value),
                        Put(key, value, if_revision=rng.choice((0, number))),
                        Delete(key),
                        CompareAndSet(key, rng.choice((None, value)), value),
                    ]
                )
            )
        return made

    def refusal(self) -> tuple[Sequence[Any], Any]:
        """Return some commands, and one more that the machine rejects after them with ``CommandRejected``."""
        self._require_kv(
            "what a refusal does",
            """
            def refusal(self):
                return [Deposit("alice", 1)], Withdraw("alice", 5)  # best if it is refused after it has changed data
            """,
        )
        return [Put("taken", b"1")], Put("taken", b"2", if_revision=0)

    def large_commands(self) -> list[Any]:
        """Return a few commands that make the snapshot larger than 2 MiB."""
        self._require_kv(
            "a snapshot of several chunks",
            """
            def large_commands(self):
                return [Deposit(letter * 300_000, 1) for letter in "abcdefgh"]  # more than 2 MiB of state
            """,
        )
        return [Put(letter, letter.encode() * 300_000) for letter in "abcdefgh"]

    def queries(self) -> list[Any]:
        """Return queries whose answers :meth:`commands` change."""
        if type(self.opener()()).query is RaftStateMachine.query:
            pytest.skip("this machine answers no queries")
        self._require_kv(
            "what queries see",
            """
            def queries(self):
                return [Balance("alice")]  # their answers change with commands()
            """,
        )
        return [ListKeys(limit=1000)]

    def _require_kv(self, what: str, lines: str) -> None:
        if self.opener()().name != KV_MACHINE:
            not_shown(what, lines)

    def relatives(self) -> Sequence[Opener]:
        """Return factories, like that of :meth:`opener`, for other implementations of the same state machine. Each
        implementation must be able to restore the snapshots of the others."""
        return ()

    async def make_next_write_fail(self, machine: RaftStateMachine) -> None:
        """Make the next write of the open, durable ``machine`` fail, as on a disk error."""
        not_shown(
            "what a failed write does",
            """
            async def make_next_write_fail(self, machine):
                ...  # for example, end the connection of machine, or make its driver raise once
            """,
        )

    @asynccontextmanager
    async def opened(self, opener: Opener, at: AdapterContext | None = None) -> AsyncIterator[RaftStateMachine]:
        """Open a handle on the state machine, and close it when the block ends."""
        machine = opener()
        await machine.open(self.context_of(opener) if at is None else at)
        try:
            yield machine
        finally:
            await machine.close()

    async def open_durable(self) -> tuple[Opener, RaftStateMachine]:
        """Open a new machine, which the case must close. Skips the case if the machine is not durable."""
        opener = self._durable_opener()
        machine = opener()
        await machine.open(self.context_of(opener))
        return opener, machine

    def _durable_opener(self) -> Opener:
        opener = self.opener()
        if not opener().durable:
            pytest.skip("this machine is not durable")
        return opener

    def _changed_context(self, opener: Opener, **fields: Any) -> AdapterContext:
        return changed(self.context_of(opener), **fields)

    async def _check_same_state(self, found: bytes, expected: bytes) -> None:
        """Assert that two snapshots hold the same state. Their bytes may differ, as those of a database's file do."""
        if found == expected:
            return
        outcomes = []
        for snapshot in (found, expected):
            async with self.opened(self.opener()) as machine:
                await machine.restore_all(meta_at(9000), stream([snapshot]), {})
                state = await fingerprint(machine)
                outcomes.append((state, await apply_all(machine, [batch_of(9001, self.commands(50))])))
        is_equal = outcomes[0] == outcomes[1]
        assert is_equal, "the snapshot holds another state"

    def context_of(self, opener: Opener) -> AdapterContext:
        """Return the adapter context with which to open the state machines that ``opener`` creates."""
        return opener.context if isinstance(opener, _PluginOpener) else self.context()


class _PluginOpener:
    """Creates handles on a plugin's state machine, always with the same URL and context."""

    def __init__(self, url: str, context: AdapterContext) -> None:
        self._url = url
        self.context = context

    def __call__(self) -> RaftStateMachine:
        return load_plugins().state_machine(self._url, self.context)


__all__ = ["StateMachineCase"]
