"""The lock table: the grant rule, tokens, slots and limits, equal on every replica."""

from random import Random
from typing import Any

import pytest

from raftkit_core.errors import CommandRejected, SessionExpired, StorageCorrupt, TooManyPlaces
from raftkit_core.locks import state as places_module
from raftkit_core.locks.state import Limits, LockTable
from raftkit_core.system.commands import (
    CloseSession,
    ExpireSessions,
    Leave,
    OpenSession,
    RaiseLevel,
    RaiseTokens,
    SystemCommand,
    encode_system_command,
    encode_system_result,
)
from raftkit_core.system.machine import LOCKS_LEVEL, SYSTEM_MACHINE, TOKENS_APART, SystemMachine
from raftkit_core.types.locks import Enter
from raftkit_core.types.log_id import LogId
from raftkit_core.types.vote import LeaderId

WAITING = (0, 0)


class Replica:
    """Applies commands as the node does, one entry each."""

    def __init__(self, level: int = LOCKS_LEVEL) -> None:
        self.system = SystemMachine()
        self.records: dict[bytes, bytes] = {}
        """What a durable machine would hold."""
        self.index = 0
        if level > 1:
            self.apply(RaiseLevel(SYSTEM_MACHINE, level))

    def apply(self, command: SystemCommand, session: int = 0, serial: int = 0, floor: int = 0) -> Any:
        self.index += 1
        log_id, body = LogId(LeaderId(1, "n1"), self.index), encode_system_command(command)
        if session:
            seen = self.system.sessions.admit(log_id, session, serial, floor, body, encode_system_result, self.index)
            result = self.system.apply(log_id, 0, body, (session, serial)) if seen is None else seen
        else:
            result = self.system.apply(log_id, 0, body)
        self.system.sessions.settle(lambda index: result)
        for key, value in self.system.seal():
            if value is None:
                self.records.pop(key, None)
            else:
                self.records[key] = value
        return result

    def open(self) -> int:
        opened: int = self.apply(OpenSession(15_000))
        return opened

    def restart(self) -> None:
        """Continue from what a durable machine holds."""
        self.system = SystemMachine()
        self.system.restore_records(self.records)

    def holders(self, name: str) -> list[tuple[int, int]]:
        line = self.system.places.line(name)
        return [] if line is None else list(line.held)


def test_the_first_session_gets_the_lock_and_the_next_one_after_the_release() -> None:
    replica = Replica()
    ann, ben = replica.open(), replica.open()

    token, slot = replica.apply(Enter("lock/a"), ann, 1)
    assert (token, slot) == (replica.index, 0)
    assert replica.apply(Enter("lock/a"), ben, 1) == WAITING
    assert replica.apply(Leave(ann, 1)) == (True, True)

    assert replica.holders("lock/a") == [(ben, 1)]
    place = replica.system.places.get(ben, 1)
    assert place is not None
    assert place.token == replica.index
    assert replica.apply(Leave(ben, 1)) == (True, True)
    assert replica.apply(Leave(ben, 1)) == (False, False)
    assert replica.system.places.line("lock/a") is None


def test_a_non_blocking_request_is_never_queued() -> None:
    replica = Replica()
    ann, ben = replica.open(), replica.open()
    replica.apply(Enter("lock/a"), ann, 1)

    assert replica.apply(Enter("lock/a", now_or_never=True), ben, 1) is None
    assert len(replica.system.places) == 1
    replica.apply(Leave(ann, 1))
    assert replica.apply(Enter("lock/a", now_or_never=True), ben, 2) == (replica.index, 0)


def test_a_request_that_arrives_after_its_release_is_refused_while_earlier_writes_are_pending() -> None:
    replica = Replica()
    ann = replica.open()

    assert replica.apply(Leave(ann, 7, floor=3)) == (False, False)  # serials 4 to 6 are still unanswered
    late = replica.apply(Enter("lock/a"), ann, 7, 3)

    assert late.code == "SERIAL_REUSED"
    assert replica.apply(Enter("lock/b"), ann, 5, 3) == (replica.index, 0)
    assert [*replica.system.places.names()] == ["lock/b"]


def test_lock_requests_end_with_their_session_before_others_are_granted() -> None:
    replica = Replica()
    ann, ben, cid = replica.open(), replica.open(), replica.open()
    for session in (ann, ben, cid):
        replica.apply(Enter("lock/a"), session, 1)

    assert replica.apply(ExpireSessions((ann, ben))) == 2
    assert replica.holders("lock/a") == [(cid, 1)]
    assert replica.apply(CloseSession(cid)) is True
    assert replica.apply(CloseSession(cid)) is False
    assert len(replica.system.places) == 0


def test_the_smallest_capacity_among_the_holders_counts_and_nobody_overtakes() -> None:
    replica = Replica()
    session = replica.open()
    assert replica.apply(Enter("semaphore/a", capacity=3), session, 1)[1] == 0
    assert replica.apply(Enter("semaphore/a", capacity=2), session, 2)[1] == 1
    assert replica.apply(Enter("semaphore/a", capacity=1), session, 3) == WAITING
    assert replica.apply(Enter("semaphore/a", capacity=3), session, 4) == WAITING

    replica.apply(Leave(session, 1))
    assert replica.holders("semaphore/a") == [(session, 2)]
    replica.apply(Leave(session, 2))
    assert replica.holders("semaphore/a") == [(session, 3)]
    replica.apply(Leave(session, 3))
    assert replica.holders("semaphore/a") == [(session, 4)]


def test_a_registry_grants_every_request() -> None:
    replica = Replica()
    session = replica.open()
    for serial in range(1, 20):
        assert replica.apply(Enter("register/web", b"10.0.0.5", capacity=0), session, serial)[0] > 0
    assert len(replica.holders("register/web")) == 19


def test_limit_errors_name_the_limit() -> None:
    replica = Replica()
    replica.system.places.limits = Limits(session_requests=2, places=3)
    ann, ben = replica.open(), replica.open()
    for serial in (1, 2):
        replica.apply(Enter("lock/a"), ann, serial)

    assert isinstance(replica.apply(Enter("lock/b"), ann, 3), TooManyPlaces)
    assert replica.apply(Enter("lock/b"), ben, 1)[0] > 0
    full = replica.apply(Enter("lock/c"), ben, 2)
    assert isinstance(full, TooManyPlaces)
    assert "the cluster has 3 places" in full.message


@pytest.mark.parametrize(
    "command", [Enter(""), Enter("a" * 513), Enter("a", b"v" * 1025), Enter("a", capacity=-1), Leave(1, 0)]
)
def test_bad_commands_are_refused_and_change_nothing(command: SystemCommand) -> None:
    replica = Replica()
    session = replica.open()
    assert isinstance(replica.apply(command, session, 1), CommandRejected)
    assert len(replica.system.places) == 0


def test_a_lock_request_needs_a_session() -> None:
    replica = Replica()
    assert isinstance(replica.apply(Enter("lock/a")), CommandRejected)
    assert isinstance(replica.apply(Enter("lock/a"), 99, 1), SessionExpired)


def test_below_their_feature_level_lock_commands_get_the_same_error_as_on_older_members() -> None:
    replica = Replica(level=1)
    session = replica.open()
    refused = replica.apply(Enter("lock/a"), session, 1)
    assert isinstance(refused, CommandRejected)
    assert "has a command for system/1 that this version does not know" in refused.message


def test_a_restored_cluster_grants_tokens_above_those_of_the_original() -> None:
    replica = Replica()
    session = replica.open()
    assert replica.apply(RaiseTokens("one", 5)) == TOKENS_APART
    assert replica.apply(RaiseTokens("one", 7)) == TOKENS_APART
    assert replica.apply(Enter("lock/a"), session, 1)[0] == TOKENS_APART + replica.index
    replica.restart()
    assert replica.apply(RaiseTokens("two", 3 * TOKENS_APART)) == 3 * TOKENS_APART


def test_a_damaged_record_is_reported() -> None:
    for key in (b"place/short", places_module.LOCK_RECORD + bytes(16)):
        with pytest.raises(StorageCorrupt, match="lock request"):
            LockTable.from_records({key: b"\x01"})


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_random_commands_keep_the_rules_on_replicas_that_restart(seed: int) -> None:
    random = Random(seed)
    replica, twin = Replica(), Replica()
    alive: list[int] = []
    tokens: dict[tuple[str, int], int] = {}
    serial = 0
    capacities = {"a": (1,), "b": (1, 3, 0), "c": (2,), "d": (0,)}

    def both(command: SystemCommand, *once: int) -> Any:
        result = replica.apply(command, *once)
        twin.apply(command, *once)
        return result

    for _ in range(300):
        choice = random.random()
        if choice < 0.12 or not alive:
            alive.append(both(OpenSession(15_000)))
        elif choice < 0.55:
            serial += 1
            name = random.choice("abcd")
            enter = Enter(name, capacity=random.choice(capacities[name]), now_or_never=random.random() < 0.2)
            both(enter, random.choice(alive), serial)
        elif choice < 0.9:
            session = random.choice(alive)
            held = list(replica.system.places.of_session(session))
            both(Leave(session, random.choice(held) if held else 1))
        else:
            gone = random.sample(alive, min(len(alive), random.randint(1, 3)))
            alive = [session for session in alive if session not in gone]
            both(ExpireSessions(tuple(gone)))
        if random.random() < 0.2:
            twin.restart()
        if random.random() < 0.1:
            encoded = replica.system.encode()
            twin.system.restore(encoded)
        assert replica.system.encode() == twin.system.encode()
        assert replica.system.records() == replica.records
        for name in replica.system.places.names():
            line = replica.system.places.line(name)
            assert line is not None
            held_places = list(line.held.values())
            smallest = min((place.capacity for place in held_places if place.capacity), default=10**9)
            assert len(held_places) <= smallest
            assert len({place.slot for place in held_places}) == len(held_places)
            for place in held_places:
                if place.token == replica.index:
                    assert tokens.get((name, place.slot), 0) < place.token
                    assert not place.capacity or place.slot < place.capacity
                    tokens[name, place.slot] = place.token
            assert not line.waiting or not line.has_room_for(next(iter(line.waiting.values())))
