"""Only an applied effect changes the committed state, and only in the fields that follow from its command."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache

import pydantic
import pytest

from core.replicated.working_copies import Leader, machine_of, no_checkpoints, restored
from raftkit_core import Replicated, command
from raftkit_core.errors import CommandRejected, ConfigError
from raftkit_core.testing import rehearse

pytestmark = pytest.mark.virtual_time


class Now:
    day = rate = 1


STEPS = []


@dataclass(unsafe_hash=True)
class Player:
    name: str
    score: int = field(default=0, compare=False)


@dataclass(frozen=True)
class Slot:
    day: int
    label: str = ""

    def __post_init__(self):
        if self.day < Now.day:
            raise ValueError("the day has passed")

    def __eq__(self, other):
        return type(other) is Slot and self.day == other.day

    def __hash__(self):
        return self.day


@dataclass
class Line:
    net: int
    note: str = ""
    due: int = 5
    tax: int = 0

    def __post_init__(self):
        if self.due < Now.day:
            raise ValueError("overdue")
        self.tax = self.net * Now.rate


@dataclass
class Order:
    lines: list[Line]
    tax: int = 0

    def __post_init__(self):
        self.tax = sum(line.tax for line in self.lines)


class Parcel(pydantic.BaseModel):
    is_sent: bool = False
    fee: int = 0

    def model_post_init(self, _):
        self.fee = Now.rate


class Club(Replicated, run_on="leader"):
    badges: dict[Player, int]
    players: set[Player]
    slots: set[Slot]
    past: list[Slot]
    orders: dict[int, Order]
    parcels: dict[int, Parcel]
    groups: dict[int, dict[int, int]]

    @command
    def do(self, step: int) -> None:
        STEPS[step](self)


def do(app, step):
    STEPS.append(step)
    app.do(len(STEPS) - 1).result()


def fill(club):
    club.badges[Player("ann")], club.players, club.slots = 1, {Player("ann"), Player("bob")}, {Slot(1, "first")}
    club.orders[1], club.parcels[1], club.groups[1] = Order([Line(10), Line(20)]), Parcel(), {}


@pytest.fixture
def leader(monkeypatch):
    no_checkpoints(monkeypatch)
    Now.day = Now.rate = 1

    def start():
        made = Leader(Club, followers=[machine_of(Club)])
        do(made.app, fill)
        return made

    return start


def stored(leader):
    assert leader.machine.digest() == leader.followers[0].digest()
    return restored(leader.followers[0], Club).get_state()


def ann(players):
    return min(players, key=lambda player: player.name)


def in_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


@pytest.mark.parametrize(
    ("step", "text"),
    [
        (lambda club: setattr(ann(club.badges), "score", 1), "was changed while it was in the dict"),
        (lambda club: setattr(ann(club.badges), "name", "eve"), "was changed while it was in the dict"),
        (lambda club: setattr(ann(club.badges), "other", 1), "was changed while it was in the dict"),
        (lambda club: setattr(ann(club.players), "other", 1), "would not be restored"),
        (lambda club: setattr(ann(club.players), "name", "bob"), "have become equal"),
        (lambda club: in_thread(club.groups[1].update, {1: 1}), "in a command only"),
        (lambda club: in_thread(club.new_id), "in a command only"),
        (lambda club: in_thread(lambda: club.orders[1].lines.clear()), "another thread"),
    ],
)
async def test_a_change_that_cannot_be_stored_fails_its_command(leader, step, text):
    before = (node := leader()).machine.digest()
    with pytest.raises((TypeError, ConfigError, CommandRejected), match=text):
        do(node.app, step)
    assert node.machine.digest() == before
    do(node.app, lambda club: club.badges.update({Player("ann"): in_thread(lambda: club.orders[1].tax)}))
    assert stored(node).badges == {Player("ann"): 30}


async def test_a_new_key_may_change_in_what_is_not_compared(leader):
    def join(club):
        club.badges[player := Player("eve")] = 2
        player.score = 7

    do((node := leader()).app, join)
    assert [player.score for player in stored(node).badges] == [0, 7]


async def test_a_failed_inner_command_leaves_keys_and_items_as_they_were(leader):
    def inner(club):
        ann(club.badges).score = 5
        club.players.remove(player := ann(club.players))
        player.name = "eve"
        club.players.add(player)
        raise KeyError

    def outer(club):
        with suppress(KeyError):
            do(club, inner)
        assert Player("ann") in club.players

    before = (node := leader()).machine.digest()
    do(node.app, outer)
    assert node.machine.digest() == before


async def test_a_dict_that_has_left_the_state_refuses_a_later_command(leader):
    node, kept = leader(), []
    do(node.app, lambda club: kept.append(club.groups[1]))
    do(node.app, lambda club: club.groups.update({2: club.groups.pop(1)}))
    with pytest.raises(TypeError, match="kept from an earlier call"):
        do(node.app, lambda club: kept[0].update({1: 1}))


async def test_rehearse_finds_a_change_through_a_cached_list(leader):
    app, lines_of = rehearse(Club), lru_cache(lambda club: club.orders[1].lines)
    do(app, fill)
    do(app, lambda club: lines_of(club).pop())
    with pytest.raises(AssertionError, match=r"do\(\) changes the list that was kept .* self\.orders"):
        do(app, lambda club: lines_of(club).pop())


async def test_a_key_with_its_own_equality_is_removed_as_it_was_stored(leader):
    do((node := leader()).app, lambda club: club.slots.add(Slot(2)))
    do(node.app, lambda club: club.slots.remove(Slot(1, "another")))
    assert stored(node).slots == {Slot(2)}


async def test_a_stored_key_is_not_validated_again_when_it_moves(leader):
    node, Now.day = leader(), 2
    do(node.app, lambda club: club.past.extend(club.slots))
    assert [slot.label for slot in stored(node).past] == ["first"]


async def test_new_code_refreshes_only_what_follows_from_the_change(leader):
    def change(club):
        first, second = club.orders[1].lines
        first.note, second.net = "shipped", 30
        club.parcels[1] = club.parcels[1].model_copy(update={"is_sent": True})

    node, Now.rate = leader(), 2
    do(node.app, change)
    order, parcel = stored(node).orders[1], stored(node).parcels[1]
    assert ([line.tax for line in order.lines], order.tax, parcel.is_sent, parcel.fee) == ([10, 60], 70, True, 1)


async def test_a_field_of_a_record_that_was_invalid_is_not_refreshed_on_a_guess(leader):
    node, Now.day = leader(), 6
    do(node.app, lambda club: setattr(club.orders[1].lines[0], "due", 9))
    Now.rate = 2
    with pytest.raises(TypeError, match=r"Line\.tax would change"):
        do(node.app, lambda club: setattr(club.orders[1].lines[1], "due", 9))
