"""The quick ways for nested records, arguments, first keys, pages and expired keys give what the general ways give."""

from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass
from random import Random

import pytest
from seeding import seeds

from core.replicated.test_copier import FLAVOURS, change_in, random_record, shown
from core.replicated.working_copies import Leader, machine_of, no_checkpoints, restored
from raftkit_core import Replicated, command, index, query
from raftkit_core.errors import BadCommand, CommandRejected
from raftkit_core.recipes import ExpiringDict
from raftkit_core.replicated.encoding import copier
from raftkit_core.replicated.encoding.copying import Shape
from raftkit_core.replicated.tracking import containers
from raftkit_core.replicated.tracking.timers import Fire

pytestmark = pytest.mark.virtual_time

SEEDS = seeds(30)


@pytest.fixture(autouse=True)
def _no_checkpoints(monkeypatch):
    no_checkpoints(monkeypatch)


def history(seed):
    random = Random(seed)
    kind, draw = random_record(random, 2, random.choice(("model", "model", "model", *FLAVOURS)))

    class App(Replicated, run_on="leader"):
        lists: dict[int, list[kind]]

        @command
        def put(self, key: int, records: list[kind], note: str = "") -> str:
            self.lists[key] = records
            return shown(records)

        @command
        def change(self, seed: int) -> None:
            random = Random(seed)
            change_in(random.choice([*self.lists.values(), []]), random)

    leader, seen = Leader(App, followers=[machine_of(App)]), []
    for _ in range(12):
        records = [draw(random, random.choice((0, 0, 0.1))) for _ in range(random.choice((1, 3)))]
        calls = {"put": (random.randrange(3), records), "change": (random.getrandbits(32),)}
        for name, arguments in calls.items():
            try:
                seen.append(getattr(leader.app, name)(*arguments).result())
            except (TypeError, BadCommand, CommandRejected) as error:
                seen.append(type(error).__name__)
            seen += [leader.log[-1:], leader.machine.outcomes]
    return [*seen, leader.machine.digest(), restored(leader.machine, App).digest()]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.thorough(keep_one_in=5)
async def test_arguments_and_lists_are_stored_and_hashed_as_in_the_general_way(seed, monkeypatch):
    quick = history(seed)
    monkeypatch.setattr(Shape, "read_new", lambda *_: None)
    monkeypatch.setattr(copier, "_has_changed", lambda *_: None)
    assert history(seed) == quick


def shuffle(keys, seed):
    random, firsts = Random(seed), []
    for _ in range(random.randrange(8)):
        key = random.randrange(30)
        match random.randrange(5):
            case 0 | 1:
                keys[key] = key
                keys[key + 1] = key
            case 2 if key in keys:
                keys.move_to_end(key, last=key > 3)
            case 3 if keys:
                firsts.append(keys.popitem(last=key > 25)[0])
            case _:
                firsts.append(next(iter(keys), -1))
    if random.random() < 0.2:
        raise LookupError
    return [*firsts, *keys]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
async def test_the_first_key_is_that_of_an_ordinary_dict(seed, monkeypatch):
    class App(Replicated, run_on="leader"):
        keys: OrderedDict[int, int]

        @command
        def inner(self, seed: int) -> list[int]:
            return shuffle(self.keys, seed)

        @command
        def act(self, seed: int) -> list[int]:
            with suppress(LookupError):
                self.inner(seed + 1).result()
            return shuffle(self.keys, seed)

    monkeypatch.setattr(containers, "OLDEST_KEYS", 4)
    app, kept = Leader(App).app, OrderedDict()
    for step in range(seed * 1000, seed * 1000 + 200, 2):
        inner = kept.copy()
        try:
            shuffle(inner, step + 1)
        except LookupError:
            inner = kept.copy()
        try:
            expected, kept = shuffle(inner, step), inner
        except LookupError:
            with pytest.raises(LookupError):
                app.act(step).result()
        else:
            assert app.act(step).result() == expected


@dataclass
class Post:
    tags: list[str]


async def test_a_query_gets_one_copy_of_each_record_from_an_index():
    class App(Replicated, run_on="leader"):
        posts: dict[int, Post] = {}  # noqa: RUF012
        by_tag = index(posts, each=lambda post: post.tags)

        @command
        def fill(self) -> None:
            self.posts.update({key: Post([f"{key:02}a", f"{key:02}b"][: 1 + (key > 30)]) for key in range(60)})

        @query
        def spoil(self) -> list[int]:
            for post in self.by_tag:
                post.tags.append("")
            return [len(post.tags) for post in self.posts.values()]

    app = Leader(App).app
    app.fill().result()
    assert app.spoil().result() == app.spoil().result() == [2] * 31 + [4] * 29


@pytest.mark.slow
async def test_one_command_removes_the_keys_that_have_expired_and_no_others():
    class App(Replicated, run_on="leader"):
        cache: ExpiringDict[int, int]

        @command
        def fill(self) -> None:
            for key in range(400):
                self.cache.set(key, key, 1 if key < 300 else 100).result()

    leader = Leader(App, followers=[machine_of(App)])
    leader.app.fill().result()
    leader.time_ms += 2000
    leader.keep(leader.run(App.__raftkit__.commands["cache.set"].call((5, 55, 100), {})))  # it is not applied yet
    sizes = []
    for _ in range(3):
        leader.write(Fire())
        sizes.append(leader.app.cache.size().result())
    assert sizes == [144, 101, 101]
    assert leader.app.cache.get(5).result() == 55
    assert leader.machine.timers.count == 101
    assert leader.followers[0].digest() == restored(leader.machine, App).digest()
