"""Random commands and queries of ``kv/1``, on so few keys and leases that they often meet."""

from random import Random
from typing import Any

from raftkit_core.errors import BadCommand
from raftkit_core.kv.codec import KvCodec
from raftkit_core.types.keys import (
    INCREMENT_LEVEL,
    Compare,
    DeleteRange,
    ExpireLeases,
    Field,
    GetLease,
    Grant,
    If,
    IfOperation,
    Increment,
    KeyRange,
    Keys,
    ListLeases,
    PutRecord,
    Range,
    Revoke,
)
from raftkit_core.types.kv import CompareAndSet, Delete, Get, ListKeys, Put, Transaction

SAMPLE_KEYS = ("\0", "a", "a\0", "a/1", "a/2", "a/3", "ab", "b", "b/1", "L", "é", "\xff", "\uffff", "\U0010ffff")
"""Keys that are prefixes of each other, and that sort differently in UTF-8 and UTF-16."""
_SAMPLE_BOUNDS = (b"", b"a/", b"a0", b"\xc3", b"\xff", b"\xff\xff", *(key.encode() for key in SAMPLE_KEYS))
_SAMPLE_VALUES = (b"", b"1", b"2", b"\x95\xc4\x00", bytes(range(256)))
_FIELDS: tuple[Field, ...] = ("value", "version", "create_revision", "revision", "lease")


class RandomKv:
    """Makes the commands of consecutive log entries. ``index`` is that of the last one."""

    def __init__(self, seed: int) -> None:
        self.index = 0
        self.id_base = 0
        """The number that the machine adds to a log index for the id of a lease."""
        self._chance = Random(seed)
        self._codec = KvCodec()
        self._leases = [1]

    def command(self, level: int) -> Any:
        """Return a valid command that ``level`` knows, as a follower would decode it."""
        self.index += 1
        if level >= INCREMENT_LEVEL and self._chance.random() < 0.2:
            choice = self._chance.choice
            return Increment(choice((self._key(), "counter")), choice((1, -3, 2**63 - 1)), choice((0, 5000)))
        while True:
            made = self._of_level_3() if level >= 3 and self._chance.random() < 0.75 else self._older(level)
            try:
                return self._codec.decode_command(self._codec.encode_command(made))
            except BadCommand:  # such as an If that writes one key twice
                continue

    def query(self) -> Any:
        choice = self._chance.choice
        return choice(
            [
                Get(self._key()),
                ListKeys(
                    choice(("", "a", "a/")), choice((1, 3, 100)), choice((None, *SAMPLE_KEYS)), choice((None, 1, 300))
                ),
                self._range(),
                If([self._compare()], [self._range()], [If([self._compare()], [self._range()])]),
                GetLease(self._lease(), choice((False, True))),
                ListLeases(choice((0, self._lease())), choice((1, 3, 1000))),
            ]
        )

    def _older(self, level: int) -> Any:
        chance = self._chance

        def single(key: str) -> Any:
            put = Put(key, self._value())
            guarded = Put(key, self._value(), chance.choice((0, self._revision())))
            swap = CompareAndSet(key, chance.choice((None, *_SAMPLE_VALUES)), self._value())
            return chance.choice([put, put, put, guarded, swap, Delete(key)])

        if level >= 2 and chance.random() < 0.2:
            return Transaction([single(key) for key in chance.sample(SAMPLE_KEYS, chance.randint(1, 3))])
        return single(self._key())

    def _of_level_3(self) -> Any:
        match self._chance.randrange(16):
            case 0 | 1:
                self._leases.append(self.id_base + self.index)
                return Grant(self._chance.choice((1000, 60_000)))
            case 2:
                self._leases.append(self.id_base + self.index)
                return PutRecord(self._key(), self._value(), ttl_ms=5000)
            case 3:
                return self._chance.choice([Revoke(self._lease()), ExpireLeases(self._leases[-6:-3])])
            case 4:
                return self._deletion()
            case 5 | 6 | 7 | 8:
                return self._if(depth=2)
            case _:
                return self._put()

    def _put(self) -> PutRecord:
        choice = self._chance.choice
        lease = choice((0, None, self._lease(), self._lease(), self._lease()))
        return PutRecord(self._key(), choice((None, *_SAMPLE_VALUES)), lease, previous=choice((False, True)))

    def _deletion(self) -> DeleteRange:
        choice = self._chance.choice
        return DeleteRange(self._keys(), previous=choice((False, True)), limit=choice((None, 1, 2)))

    def _if(self, depth: int) -> If:
        chance = self._chance

        def operations() -> list[IfOperation]:
            kinds: list[Any] = [self._put, self._put, self._deletion, self._range]
            kinds += [lambda: self._if(depth - 1)] * (depth > 0)
            return [chance.choice(kinds)() for _ in range(chance.randrange(4))]

        return If([self._compare() for _ in range(chance.randrange(3))], operations(), operations())

    def _compare(self) -> Compare:
        choice = self._chance.choice
        field = choice(_FIELDS)
        operand = self._value() if field == "value" else choice((0, 1, 2, self._revision(), self._lease()))
        return Compare(self._keys(), field, choice(("==", "!=", "<", ">")), operand)

    def _range(self) -> Range:
        chance = self._chance
        return Range(
            self._keys(),
            limit=chance.choice((None, 1, 3)),
            max_bytes=chance.choice((None, None, 4, 300)),
            sort_by=chance.choice(("key", chance.choice(_FIELDS))),
            descending=chance.random() < 0.3,
            keys_only=chance.random() < 0.2,
            count_only=chance.random() < 0.2,
            min_revision=chance.choice((0, 0, 0, self._revision())),
            max_create_revision=chance.choice((0, 0, 0, self._revision())),
        )

    def _keys(self) -> Keys:
        choice = self._chance.choice
        key = self._key()
        between = KeyRange(choice(_SAMPLE_BOUNDS), choice((None, *_SAMPLE_BOUNDS)))
        kinds: list[Keys] = [key, KeyRange.of_prefix("a"), between]
        return choice(kinds)

    def _key(self) -> str:
        return self._chance.choice(SAMPLE_KEYS)

    def _value(self) -> bytes:
        return self._chance.choice(_SAMPLE_VALUES)

    def _revision(self) -> int:
        return max(self.index - self._chance.randrange(12), 0)

    def _lease(self) -> int:
        return self._chance.choice(self._leases[-4:])
