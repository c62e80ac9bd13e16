"""Random programs with mutable keys, with references that outlive their call, and with records whose code reads the
clock, draws numbers, or changes between releases. Each runs on a replicated object and on a plain one."""

import copy
import dataclasses
from collections import deque
from contextlib import suppress
from itertools import count
from random import Random
from types import SimpleNamespace

import attrs
import msgspec
import pydantic

from raftkit_core import Replicated, command, query
from raftkit_core.errors import ConfigError


@dataclasses.dataclass
class HashedByName:
    name: int
    marks: list[int]

    def __hash__(self):
        return self.name


class HashedWhole(msgspec.Struct):
    name: int
    marks: list[int]

    def __hash__(self):
        return hash((self.name, *self.marks))


@dataclasses.dataclass(frozen=True)
class FrozenOutside:
    name: int
    marks: list[int] = dataclasses.field(compare=False)


class EqualByName:
    def __eq__(self, other):
        return isinstance(other, EqualByName) and self.name == other.name

    def __hash__(self):
        return self.name


@attrs.define(eq=False)
class NamedAttrs(EqualByName):
    name: int
    marks: list[int]


class NamedModel(EqualByName, pydantic.BaseModel):
    name: int
    marks: list[int]


def bill_type(random, code):
    names = "number", "net", "status", "stamp", "tax"
    body = {"__annotations__": dict.fromkeys(names, int), **dict.fromkeys(names, 0)}
    makers = [
        lambda: dataclasses.dataclass(type("Bill", (), body | {"__post_init__": code})),
        lambda: attrs.define(type("Bill", (), body | {"__attrs_post_init__": code})),
        lambda: type(msgspec.Struct)("Bill", (msgspec.Struct,), body | {"__post_init__": code}),
        lambda: type("Bill", (pydantic.BaseModel,), body | {"code": pydantic.model_validator(mode="after")(code)}),
    ]
    return random.choice(makers)()


def bills_in(state):
    return [*(bill for book in state.books.values() for bill in book.values()), *state.queue, *state.archive]


def keys_in(state):
    return [*state.scores, *state.notes.keys(), *(key for team in state.teams.values() for key in set(team))]


def shown(state):
    teams = {name: sorted(map(repr, team)) for name, team in state.teams.items()}
    books = {name: dict(book) for name, book in state.books.items()}
    return repr([books, list(state.queue), state.archive, [*state.scores.items(), *state.notes.items()], teams])


class World:
    """A class, what its code can reach, and the plain state that it must agree with."""

    def __init__(self, random):
        world = self
        world.random, world.day, world.rate = random, 1, 2
        world.invalid, world.stamps, world.kept = set(), {}, []
        dice = Random(0)
        (clock,) = random.choices((lambda: world.day, count().__next__, lambda: dice.randrange(3)), (6, 3, 1))

        def code(self):
            if self.number in world.invalid:
                raise ValueError("it is no longer valid")
            self.stamp, self.tax = clock(), self.net * world.rate
            return self

        bill = world.bill = bill_type(random, code)
        key = world.key = random.choice((HashedByName, HashedWhole, FrozenOutside, NamedAttrs, NamedModel))

        class Ledger(Replicated, run_on="leader"):
            books: dict[int, dict[int, bill]]
            queue: deque[bill]
            archive: list[bill]
            scores: dict[key, int]
            notes: dict[key, list[int]]
            teams: dict[int, set[key]]

            @command
            def run(self, seed: int) -> None:
                Program(world, self, seed, world.kept).run()

            @query
            def look(self) -> str:
                text = shown(self)
                world.kept += self, *bills_in(self), *keys_in(self)
                world.misuse_references()
                world.kept += self, *self.books.values()
                return text

        world.app = Ledger
        world.plain = SimpleNamespace(books={}, queue=deque(), archive=[], scores={}, notes={}, teams={})

    def go_on(self):
        """Let time pass, and deploy other code."""
        self.day += self.random.randrange(2)
        self.rate += self.random.randrange(2)
        self.invalid = {bill.number for bill in bills_in(self.plain) if self.random.random() < 0.3}

    def run_plainly(self, seed):
        """Run a program that the leader has run, and return the name of its exception."""
        copies = {id(bill): copy.copy(bill) for bill in bills_in(self.plain)}  # deepcopy() runs a struct's code
        state, nets = copy.deepcopy(self.plain, copies), {bill.number: bill.net for bill in bills_in(self.plain)}
        stamps, program = dict(self.stamps), Program(self, state, seed, [])
        try:
            program.run()
        except (MemoryError, GeneratorExit) as error:
            return type(error).__name__
        if program.has_changed_a_key:
            return "TypeError"
        for bill in bills_in(state):
            if bill.number not in nets:
                bill.stamp = stamps[bill.number]
            elif bill.net != nets[bill.number]:
                bill.tax = bill.net * self.rate
        self.plain = state
        return None

    def expected(self):
        return shown(self.plain)

    def misuse_references(self):
        """Change whatever the references that calls have left behind can reach."""
        while self.kept:
            each = self.kept.pop()
            if isinstance(each, self.bill):
                each.status = -1
            elif isinstance(each, self.key):
                each.marks.append(-1)
            elif isinstance(each, Replicated):
                self.kept.append(getattr(each, self.random.choice(list(vars(self.plain)))))
            elif not isinstance(each, int):
                self.kept += [*each, *each.values()] if isinstance(each, dict) else each
                with suppress(ConfigError):
                    each.clear()


class Program:
    def __init__(self, world, state, seed, kept):
        self.world, self.state, self.random, self.kept = world, state, Random(seed), kept
        self.new, self.inserted, self.has_changed_a_key = set(), set(), False

    def run(self):
        self.keep(self.state)
        steps = self.issue, self.change_bill, self.move_bills, self.use_dict, self.use_dict, self.use_set
        for _ in range(self.random.randint(2, 7)):
            self.random.choice(steps)()
        if (fate := self.random.random()) < 0.1:
            raise self.random.choice((MemoryError, GeneratorExit))
        if fate < 0.25 and (key := self.key_of(self.some_dict())) and key.name not in self.inserted:
            key.marks.append(0)
            self.has_changed_a_key = True

    def keep(self, value):
        self.kept.append(value)
        return value

    def pick(self, values):
        return self.keep(self.random.choice(values)) if values else None

    def book(self):
        return self.keep(self.state.books.setdefault(self.random.randrange(2), {}))

    def issue(self):
        bill = self.keep(self.world.bill(number=self.random.getrandbits(40), net=self.random.randrange(9)))
        self.world.stamps[bill.number] = bill.stamp
        self.new.add(bill.number)
        self.put(bill)

    def put(self, bill):
        if self.random.random() < 0.5:
            self.book()[bill.number] = bill
        else:
            self.keep(getattr(self.state, self.random.choice(("queue", "archive")))).append(bill)

    def change_bill(self):
        if (bill := self.pick(bills_in(self.state))) and bill.number not in self.world.invalid:
            name = "status" if bill.number in self.new else self.random.choice(("status", "net"))
            setattr(bill, name, self.random.randrange(9))

    def move_bills(self):
        state, choice = self.state, self.random.randrange(4)
        if choice == 0 and state.queue:
            self.put(state.queue.popleft())
        elif choice == 1:
            state.archive, state.queue = list(state.queue), deque(state.archive)
        else:
            state.books[0], state.books[1] = state.books.get(1, {}), state.books.get(0, {})

    def new_key(self):
        return self.keep(self.world.key(name=self.random.randrange(3), marks=[0] * self.random.randrange(2)))

    def some_dict(self):
        return self.keep(getattr(self.state, self.random.choice(("scores", "notes"))))

    def key_of(self, mapping):
        ways = iter, reversed, dict, copy.copy, lambda x: x.keys(), lambda x: [key for key, _ in x.items()]
        return self.pick(list(self.random.choice(ways)(mapping)))

    def use_dict(self):
        mapping, key, choice = self.some_dict(), self.new_key(), self.random.randrange(5)
        value = choice if mapping is self.state.scores else [choice]
        if choice == 0:
            mapping.pop(key, None)
            return
        if choice == 1 and mapping:
            value = mapping.pop(key := self.key_of(mapping))
            key.marks.append(0)
        self.inserted.add(key.name)
        mapping[key] = value

    def use_set(self):
        team = self.keep(self.state.teams.setdefault(self.random.randrange(2), set()))
        items = sorted(self.random.choice((iter, set, frozenset, set().union))(team), key=repr)
        if (choice := self.random.randrange(5)) == 0:
            team.discard(self.new_key())
        elif choice < 3 and (item := self.pick(items)):
            if choice == 1 or self.world.key is HashedWhole:
                team.remove(item)
            item.marks.append(self.random.getrandbits(30))
            team.add(item)
        else:
            team.add(self.new_key())
