"""A class with many indexes, random changes of its dicts, and the scan in plain Python that the indexes must equal."""

from collections import Counter
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import reduce
from itertools import islice
from random import Random
from typing import NamedTuple

from raftkit_core import Part, Replicated, command, index, query

START = datetime(2026, 1, 1, tzinfo=UTC)
NAMES = [None] * 15 + [f"n{number}" for number in range(45)]
TAGS = ["", "a", "a\0", "ab", "é"]


@dataclass
class Post:
    name: str | None
    score: int
    due: datetime | None
    tags: list[str]


class Spec(NamedTuple):
    """What an index should have: ``values`` gives the tuples for a key and its record."""

    table: str
    values: object
    is_unique: bool = False


SPECS = {
    "by_id": Spec("posts", lambda key, p: [(key,)]),
    "by_name": Spec("posts", lambda key, p: [(p.name,)] if p.score >= 0 else [], is_unique=True),
    "best": Spec("posts", lambda key, p: [(-p.score, p.due)]),
    "by_tag": Spec("posts", lambda key, p: [(tag, p.score) for tag in p.tags]),
    "by_share": Spec("posts", lambda key, p: [(10 / (p.score - 13),)]),
    "by_count": Spec("counts", lambda key, count: [(count,)], is_unique=True),
    "box.by_due": Spec("box.posts", lambda key, p: [(p.due,)]),
}
KEYS = {
    "posts": list(range(-3, 12)),
    "counts": [*TAGS, "z"],
    "box.posts": [(tag, number) for tag in TAGS[:3] for number in (9, 10)],
}


class Report:
    """What the methods tell the test, whether or not their calls succeed."""

    differences = []  # noqa: RUF012
    new_faults = frozenset()
    """The kinds of fault that the last command has added."""
    meanwhile = None
    """If set, it is called between the reads of a query."""


def at(app, name):
    return reduce(getattr, name.split("."), app)


def tables_of(app):
    return {name: dict(at(app, name).items()) for name in KEYS}


def scan(tables, spec):
    """Return the sorted pairs of values and keys, and the keys that are left out."""
    pairs = []
    left_out = set()
    for key, record in tables[spec.table].items():
        try:
            pairs += {(values, key) for values in spec.values(key, record)}
        except ZeroDivisionError:
            left_out.add(key)
    return sorted(pairs, key=lambda pair: ([(each is not None, each) for each in pair[0]], pair[1])), left_out


def counts_of(pairs):
    return Counter(values for values, _ in pairs if None not in values)


def numbers_of(tables):
    """The entries, duplicates and left-out records of each index."""
    found = {}
    for name, spec in SPECS.items():
        pairs, left_out = scan(tables, spec)
        duplicates = sum(count - 1 for count in counts_of(pairs).values()) if spec.is_unique else 0
        found[name] = len(pairs), duplicates, len(left_out)
    return found


def new_faults(before, after):
    found = set()
    for spec in SPECS["by_name"], SPECS["by_share"], SPECS["by_count"]:
        old, old_left_out = scan(before, spec)
        new, left_out = scan(after, spec)
        if left_out - old_left_out:
            found.add("TypeError")
        if spec.is_unique and any(counts_of(new)[values] > 1 for values, _ in set(new) - set(old)):
            found.add("raftkit.NotUnique")
    return found


def expect(found, expected, what):
    if found != expected:
        Report.differences.append((what, found, expected))


def compare(app, dice, names):
    """Read each index as a whole before its dict, which lends all its records. Then read a random range in pages."""
    wholes = {}
    for name in names:
        wholes[name] = []
        for pair in zip(at(app, name).keys(), at(app, name), strict=False):
            wholes[name].append(pair)
            if Report.meanwhile:
                Report.meanwhile()
    tables = tables_of(app)
    for name in names:
        table = tables[SPECS[name].table]
        pairs, _ = scan(tables, SPECS[name])
        expect(wholes[name], [(key, table[key]) for _, key in pairs], name)
        rows, pairs = narrowed(at(app, name), pairs, dice)
        keys = [key for _, key in pairs]
        compare_keys(rows.keys(), keys, KEYS[SPECS[name].table], dice)
        if pairs and pairs[0][0]:
            expect([*rows.counts().items()], [*Counter(values[0] for values, _ in pairs).items()], f"counts of {name}")
        expect((len(rows), rows.first()), (len(keys), table[keys[0]] if keys else None), f"a range of {name}")
        limit = dice.randint(1, 6)
        cursor = None
        for start in range(0, max(len(keys), 1), limit):
            if cursor:
                previous, earlier = rows.page(limit + 1, before=cursor)
                expect(list(previous.keys()), keys[max(start - limit - 1, 0) : start], f"a previous page of {name}")
                rest = list(rows.page(1000, before=earlier)[0].keys()) if earlier else []
                expect(rest, keys[: max(start - limit - 1, 0)], f"the pages in front of that of {name}")
            page, cursor = rows.page(limit, cursor)
            if behind := page.cursor():
                expect(list(rows.page(1000, behind)[0].keys()), keys[start + limit :], f"behind a page of {name}")
            expected = keys[start : start + limit], start + limit < len(keys)
            expect((list(page.keys()), cursor is not None), expected, f"a page of {name}")


def compare_keys(found, keys, possible, dice):
    taken = list(islice(found, dice.randint(0, 2)))
    asked = [*dice.sample(possible, 4), "other", None]
    answers = len(found), bool(found), [key in found for key in asked]
    expect(answers, (len(keys), bool(keys), [key in keys for key in asked]), "keys")
    expect([*taken, *found], keys, "keys after questions")


def narrowed(rows, pairs, dice):
    if pairs and dice.random() < 0.5:
        first = dice.choice(pairs)[0][0]
        expect(first in rows, True, "in")
        rows = rows.of(first)
        pairs = [(values[1:], key) for values, key in pairs if values[0] == first]
    for word, test in dice.sample([("at_least", "ge"), ("above", "gt"), ("below", "lt"), ("at_most", "le")], 2):
        comparable = [(values, key) for values, key in pairs if values and values[0] is not None]
        if comparable and dice.random() < 0.5:
            bound = dice.choice(comparable)[0][0]
            rows = rows.range(**{word: bound})
            pairs = [(values, key) for values, key in comparable if getattr(values[0], f"__{test}__")(bound)]
    return (rows.descending(), pairs[::-1]) if dice.random() < 0.5 else (rows, pairs)


def new_record(name, dice):
    if name == "counts":
        return dice.randint(-12, 12)
    due = dice.choice([None, START + timedelta(days=dice.randint(-2, 2))])
    return Post(dice.choice(NAMES), dice.randint(-11, 13), due, dice.choices(TAGS, k=dice.randint(0, 3)))


def change(app, dice, held):
    """Make one change. ``held`` has records that the command has got earlier, and may change without their dict."""
    name = dice.choice(["posts", "posts", *KEYS])
    table = at(app, name)
    key, other = dice.sample(KEYS[name], 2)
    action = dice.choice(["put"] * 7 + ["edit"] * 4 + ["delete", "delete", "swap", "move", "inner", "whole", "loop"])
    if action == "edit" and name != "counts" and key in table:
        held.append(table[key])
        attribute = dice.choice(["name", "score", "due"])
        setattr(dice.choice(held), attribute, getattr(new_record(name, dice), attribute))
        dice.choice(held).tags[:1] = dice.choices(TAGS, k=dice.randint(0, 2))
    elif action == "delete":
        table.pop(key, None)
    elif action == "swap" and key in table and other in table:
        table[key], table[other] = table[other], table[key]
    elif action == "move" and key in table:
        table[key] = table.pop(key)
    elif action == "inner":
        with suppress(LookupError):
            app.work(dice.getrandbits(30), 2, dice.random() < 0.7).result()
    elif action == "whole":
        kept = {key: record for key, record in table.items() if dice.random() < 0.9}
        if dice.random() < 0.5:
            setattr(app.box if name == "box.posts" else app, name.removeprefix("box."), kept)
        else:
            table.clear()
            table.update(kept)
    elif action == "loop" and isinstance(app, Indexed):
        dice.choice([change_in_a_loop, change_a_page])(app, dice)
    else:
        table[key] = new_record(name, dice)


def change_in_a_loop(app, dice):
    expected = [key for _, key in scan(tables_of(app), SPECS["best"])[0]]
    visited = []
    for key in app.best.keys():  # noqa: SIM118
        visited.append(key)
        if dice.random() < 0.3:
            app.posts[key].score -= 1
            len(app.best)
        if dice.random() < 0.05 and len(visited) < len(expected):
            del app.posts[expected.pop()]
    expect(visited, expected, "a loop")


def change_a_page(app, dice):
    """The page and its keys keep what changes, and lose what is deleted until its key is back."""
    found = [key for _, key in scan(tables_of(app), SPECS["best"])[0]][:4]
    page, _ = app.best.page(4)
    keys, deleted = page.keys(), {}
    for key in dice.choices(found, k=3) if found else ():
        if key in deleted:
            app.posts[key] = deleted.pop(key)
        elif dice.random() < 0.5:
            deleted[key] = app.posts.pop(key)
        else:
            app.posts[key].score = dice.randint(-11, 12)
        left = [each for each in found if each not in deleted]
        expect((list(page), len(page)), ([app.posts[each] for each in left], len(left)), "a changed page")
        expect((len(keys), key in keys), (len(left), key in left), "the keys of a changed page")
        expect(len(app.best), len(app.posts), "the index beside a page")


class Box(Part, run_on="leader"):
    posts: dict[tuple[str, int], Post]


class Lacking(Replicated, name="posts/1", run_on="leader"):
    """The release without indexes."""

    posts: dict[int, Post]
    counts: dict[str, int] = field(default_factory=lambda: {"z": 5})
    box: Box

    @command
    def work(self, seed: int, count: int, fails: bool) -> None:
        dice = Random(seed)
        held = []
        for _ in range(count):
            change(self, dice, held)
            if isinstance(self, Indexed) and dice.random() < 0.3:
                compare(self, dice, dice.sample(list(SPECS), 2))
        if fails:
            raise LookupError("on purpose")

    @command
    def judged_work(self, seed: int, count: int) -> None:
        before = deepcopy(tables_of(self))
        self.work(seed, count, False).result()
        Report.new_faults = new_faults(before, tables_of(self)) if isinstance(self, Indexed) else set()

    @query
    def scanned_ranking(self) -> list[int]:
        return [key for _, key in scan(tables_of(self), SPECS["best"])[0]]

    @query
    def scribble(self) -> None:
        for post in self.posts.values():
            post.score = 99


class IndexedBox(Box):
    by_due = index(Box.posts, lambda p: p.due)


class Indexed(Lacking):
    box: IndexedBox

    by_id = index(Lacking.posts)
    by_name = index(Lacking.posts, lambda p: p.name, where=lambda p: p.score >= 0, unique=True)
    best = index(Lacking.posts, lambda p: (-p.score, p.due))
    by_tag = index(Lacking.posts, each=lambda p: [(tag, p.score) for tag in p.tags])
    by_share = index(Lacking.posts, lambda p: 10 / (p.score - 13))
    by_count = index(Lacking.counts, lambda count: count, unique=True)

    @query
    def check(self, seed: int) -> dict[str, tuple[int, int, int]]:
        compare(self, Random(seed), list(SPECS))
        return numbers_of(tables_of(self))

    @query
    def ranking(self) -> list[int]:
        return list(self.best.keys())
