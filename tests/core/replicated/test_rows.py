"""Whatever Python lets one do with ``Rows`` gives what a list would, or raises ``TypeError``."""

import copy
import heapq
import operator
from collections import Counter, deque
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from itertools import islice
from random import Random
from typing import NamedTuple

import pytest
from seeding import seeds

from core.replicated.working_copies import Leader, no_checkpoints
from raftkit_core import Replicated, Rows, command, index, query
from raftkit_core.errors import BadCursor
from raftkit_core.replicated.indexing import drafts
from raftkit_core.testing import rehearse

PAIR = (1, 2)


class Size(Enum):
    SMALL = 1
    LARGE = 2


class Corner(Enum):
    NEAR = (0, 0)
    FAR = (9, 9)


class Point(NamedTuple):
    x: int
    y: int | None


@dataclass
class Job:
    owner: str = "ann"
    rank: int = 0
    due: datetime | None = None
    size: Size = Size.SMALL
    point: Point = Point(1, 2)  # noqa: RUF009
    path: tuple[str, ...] = ("a", "b", "c")
    tags: list[str] = field(default_factory=lambda: ["x", "y"])
    price: Decimal = Decimal("1.50")


@pytest.fixture(autouse=True)
def _without_checkpoints(monkeypatch):
    no_checkpoints(monkeypatch)


def run(code, jobs=None, *, as_command=True, since=1, **lambdas):
    """Return ``code(app)``, which runs as a method. ``app.tried`` is an index with the ``lambdas``."""
    found = []

    class Jobs(Replicated, run_on="leader", since=since):
        jobs: dict[int, Job] = field(default_factory=dict)
        tried = index(jobs, **lambdas or {"by": lambda j: (j.owner, j.rank)})

        @command
        def fill(self) -> None:
            self.jobs.update(copy.deepcopy({1: Job()} if jobs is None else jobs))

        @command
        def change(self) -> None:
            found.append(code(self))

        @query
        def read(self) -> None:
            found.append(code(self))

    app = Leader(Jobs).app if since == 1 else rehearse(Jobs, level=1)
    app.fill().result()
    (app.change if as_command else app.read)().result()
    return found[0]


# --- against a list ---------------------------------------------------------------------------------------------------

by_rank = operator.attrgetter("rank")
ON_RECORDS = [
    *(list, tuple, len, bool, deque, any, dict, set, reversed, copy.copy, copy.deepcopy),
    lambda it: [*it, *it],
    lambda it: sorted(it, key=by_rank),
    lambda it: max(it, key=by_rank, default=None),
    lambda it: heapq.nsmallest(2, it, key=by_rank),
    lambda it: list(zip(it, it, strict=True)),
    lambda it: [(a, b) for a in it for b in it],
    lambda it: list(islice(it, 1, 3)),
    lambda it: next(iter(it), None),
    lambda it: (it == [], it != []),
    lambda it: it == list(it),
    lambda it: it == 0,
    lambda it: it in ([], None),
    lambda it: (it == None, it == it),  # noqa: E711
    lambda it: it[:1],
    lambda it: it + it,
    lambda it: it < [],
    lambda it: Job() in it,
    lambda it: Random(1).sample(it, len(it)),
]
ON_KEYS = [
    *(list, set, sorted, sum, len, bool, Counter, dict.fromkeys, reversed, copy.copy),
    lambda it: [key in it for key in (*range(9), 1.0, True, "1", None, (1,), Size.SMALL)],
    lambda it: (len(it), list(it), len(it), bool(it), 1 in it),
    lambda it: [key for key in it if key + 1 in it],
    lambda it: {1, 2, 3}.intersection(it),
    lambda it: it == [],
    lambda it: it == set(it),
    lambda it: it & {1},
]
MUST_WORK = {list, len, bool, *ON_RECORDS[11:19], *ON_KEYS[10:14]}


def outcome(operation, value):
    try:
        found = operation(value)
    except TypeError:
        return TypeError
    return list(found) if operation is reversed else found


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(6))
@pytest.mark.thorough(unless="^0$")
async def test_rows_and_their_keys_act_as_lists_or_raise(seed):
    def compare(app):
        for _ in range(12):
            rows, model = app.tried, sorted(app.jobs.items(), key=lambda it: (it[1].owner, it[1].rank, it[0]))
            if owner := dice.choice([None, "ann", "bob", "nobody"]):
                rows, model = rows.of(owner), [it for it in model if it[1].owner == owner]
                if (bound := dice.choice([None, 0, 1])) is not None and dice.random() < 0.5:
                    rows, model = rows.of(bound), [it for it in model if it[1].rank == bound]
                else:
                    rows = rows.range(above=bound)
                    model = [it for it in model if bound is None or it[1].rank > bound]
            if dice.random() < 0.5:
                rows, model = rows.descending(), model[::-1]
            if limit := dice.choice([0, 1, 3]):
                (rows, _), model = rows.page(limit), model[:limit]
                if as_command and model:
                    model[0][1].rank += 5
                    app.jobs[dice.randrange(20, 99)] = Job()
                    model = [(key, app.jobs[key]) for key, _ in model]  # it may have replaced one of them
                    del app.jobs[model.pop()[0]]
            assert isinstance(rows, Rows)
            for operations, given, at in (ON_RECORDS, lambda it=rows: it, 1), (ON_KEYS, rows.keys, 0):
                for operation in operations:
                    found, expected = outcome(operation, given()), outcome(operation, [it[at] for it in model])
                    assert found == expected or (found is TypeError and operation not in MUST_WORK), operation

    dice = Random(seed)
    jobs = {key: Job(dice.choice(["ann", "bob"]), dice.randrange(3)) for key in dice.sample(range(12), 9)}
    for as_command, since in (True, 1), (False, 1), (False, 2):
        run(compare, jobs, as_command=as_command, since=since)


# --- the items of an index --------------------------------------------------------------------------------------------

ITEMS = [
    ({"where": lambda j: j.due is None}, "-"),
    ({"by": lambda j: j.owner}, "-"),
    ({"by": lambda j: (j.due, -j.rank, j.size)}, "?--"),
    ({"by": lambda j: (j.point, j.size)}, "-?-"),
    ({"by": lambda j: j.owner.lower()}, "-"),
    ({"by": lambda j: f"{j.owner}/{j.rank:03}"}, "-"),
    ({"by": lambda j: (j.owner.lower(), len(j.tags), j.rank * 2)}, "---"),
    ({"by": lambda j: (j.owner, j.due.year if j.due else None)}, "??"),
    ({"each": lambda j: j.tags}, "-"),
    ({"each": lambda j: j.path}, "-"),
    ({"each": lambda j: (j.owner, j.owner)}, "-"),
    ({"each": lambda j: [(tag, j.due) for tag in j.tags]}, "-?"),
    ({"each": lambda j: [(tag.upper(), j.rank) for tag in j.tags if tag]}, "--"),
]


@pytest.mark.parametrize(("lambdas", "items"), ITEMS)
async def test_a_surplus_item_raises_and_none_is_open_where_no_value_is_none(lambdas, items):
    """``?`` is an item that may be None, as far as the import can tell."""

    def ask(app):
        for at, item in enumerate(items):
            rows = app.tried.of((0,) * at)
            if item == "?":
                with pytest.raises(TypeError, match=r"may return None itself.*pass \.\.\."):
                    rows.range(at_least=None)
            else:
                assert len(rows.range(at_least=None, below=None)) == len(rows)
        full = app.tried.of((0,) * len(items))
        for surplus in full.of, full.__contains__, lambda it: full.range(above=it), lambda _: full.counts():
            with pytest.raises(TypeError, match=rf"has {len(items)} items? .*key in rows\.keys\(\)"):
                surplus(1)

    run(ask, {}, **lambdas)


@pytest.mark.parametrize(
    "lambdas",
    [
        {"by": lambda j: j.path},
        {"by": lambda j: tuple(j.tags)},
        {"by": lambda j: (j.owner, *j.tags)},
        {"by": lambda j: (j.owner,) + j.path},  # noqa: RUF005
        {"by": lambda j: (j.owner,) * 3},
        {"by": lambda j: sum([(tag,) for tag in j.tags], ())},
        {"by": lambda j: j.owner.partition("n")},
        {"by": lambda j: (j.owner, j.rank) if j.due is None else j.owner},
        {"by": lambda j: j.owner if j.due else (j.owner, j.rank)},
        {"by": lambda j: (j.owner.lower(), j.point)},
        {"by": lambda j: (j.owner.lower(), Corner.FAR)},
        {"by": lambda j: (j.owner.lower(), PAIR)},
        {"each": lambda j: {j.owner: j.rank}.items()},
        {"each": lambda j: [j.owner, (j.owner, j.rank)]},
    ],
)
async def test_no_value_that_a_lambda_returns_is_a_surplus(lambdas):
    value = lambdas["by"](Job()) if "by" in lambdas else list(lambdas["each"](Job()))[-1]
    assert run(lambda app: value in app.tried, **lambdas)


async def test_a_key_is_not_taken_for_a_value_of_another_kind():
    by = {"by": lambda j: (j.rank, j.owner)}
    assert run(lambda app: (2 in app.tried.of(0), "bob" in app.tried.of(0), 1 in app.tried), **by) == (False,) * 3
    with pytest.raises(TypeError, match=r"1 is a key: write key in rows\.keys"):
        run(lambda app: 1 in app.tried.of(0), **by)


async def test_of_after_range_is_not_taken_for_the_next_item():
    assert run(lambda app: len(app.tried.range(at_least="a").of("ann").of(0))) == 1
    with pytest.raises(TypeError, match="the same item"):
        run(lambda app: app.tried.range(at_least="a").of(0))


@pytest.mark.parametrize(
    ("by", "value"),
    [
        (lambda j: j.size, Size.SMALL),
        (lambda j: j.price, Decimal("1.50")),
        (lambda j: (j.due, j.rank), None),
        (lambda j: j.rank == 0, True),
        (lambda j: date(2026, 1, j.rank + 1), date(2026, 1, 1)),
    ],
)
async def test_counts_have_the_values_as_the_lambda_returns_them(by, value):
    assert repr(run(lambda app: app.tried.counts(), {1: Job(), 2: Job()}, by=by)) == repr({value: 2})


async def test_the_counts_of_a_changed_page_raise():
    def count(app):
        page, _ = app.tried.page(5)
        page.first().owner = "bob"
        return page.counts()

    with pytest.raises(TypeError, match=r"jobs\[1\] has changed"):
        run(count)


async def test_a_poller_gets_each_record_once_and_two_cursors_are_refused():
    def poll(app):
        seen, after = [], None
        for new in [], [5], [], [6, 7, 8], []:
            app.jobs.update({key: Job() for key in new})
            found, _ = app.tried.page(2, after)
            seen += found.keys()
            after = found.cursor() or after
        with pytest.raises(BadCursor, match="two cursors"):
            app.tried.page(2, after, before=after)
        return seen

    assert run(poll, {}) == [5, 6, 7, 8]


# --- costs ------------------------------------------------------------------------------------------------------------


async def test_a_cascade_looks_at_each_record_a_few_times(monkeypatch):
    def cascade(app):
        table = app.jobs
        for rank in range(50):
            for key in app.tried.of(("ann", rank)).keys():  # noqa: SIM118
                assert table.pop(key).rank == rank
        return len(table)

    looks = []
    monkeypatch.setattr(drafts, "_get", lambda *arguments: looks.append(0) or dict.get(*arguments))
    assert run(cascade, {key: Job(rank=key // 4) for key in range(200)}) == 0
    assert 150 < len(looks) < 2 * 200
