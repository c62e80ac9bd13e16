"""The conditions of the queue of held writes, without a node."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkit_core.errors import OutcomeUnknown, Overloaded
from raftkit_core.runtime import held_writes
from raftkit_core.runtime.fair_queue import JobCondition
from raftkit_core.runtime.held_writes import HeldWrites
from raftkit_core.runtime.inbox import ClientWrite
from raftkit_core.runtime.overload import Caller, QueueCounts, longest_wait
from raftkit_core.types.condition import WriteCondition
from raftkit_core.types.entry import ENVELOPE_VERSION, Envelope, encode_envelope

pytestmark = pytest.mark.virtual_time

MUCH = 10**6


class Queue(HeldWrites):
    """Each write is a letter. Capital letters are commands of the system machine."""

    def __init__(self, room=(MUCH, MUCH), has_failures=False, turn=(1, MUCH)):
        backlog = SimpleNamespace(
            room=lambda: room,
            most_entries=lambda: room[0],
            work_in=lambda seconds: turn,
            longest_hold=lambda timeout, now: longest_wait(timeout, 0),
            is_too_short=lambda timeout, now: has_failures,
            note_failure=lambda timeout, now: None,
        )
        super().__init__("app/1", backlog, QueueCounts())
        self.futures = {}

    def put(
        self,
        letters,
        condition=None,
        *,
        is_joined=False,
        timeout=10,
        most_bytes=MUCH,
        since=0,
        now=0,
        session=0,
        **caller,
    ):
        """Return the writes that pass."""
        machines = ["system/1" if each.isupper() else "app/1" for each in letters]
        payloads = [encode_envelope(Envelope(ENVELOPE_VERSION, each, session, 0, 0, b"")) for each in machines]
        futures = [self.futures.setdefault(each, asyncio.Future()) for each in letters]
        request = ClientWrite(payloads, list(letters), futures, [timeout] * len(letters), since, condition, is_joined)
        request.callers = [Caller(**caller)] * len(letters)
        return words(self.add(request, most_bytes, now))

    def appends(self, now=0):
        return list(iter(lambda: words(self.take(MUCH, now)), ""))

    def errors(self):
        done = {letter: each for letter, each in self.futures.items() if each.done() and not each.cancelled()}
        return {letter: type(each.exception()) for letter, each in done.items()}


def words(requests):
    return " ".join("".join(each.commands) for each in requests)


async def test_a_conditional_write_has_an_append_of_its_own():
    queue = Queue()
    for letter in "abcde":
        queue.put(letter, WriteCondition() if letter == "c" else None)
    assert queue.appends() == ["ab", "c", "de"]


async def test_a_batch_is_neither_joined_with_other_writes_nor_split():
    queue = Queue()
    for letters in ("a", "bc", "d", "e"):
        queue.put(letters)
    found = [(words([each]), each.is_joined) for each in queue.take(MUCH, 0)]
    assert found == [("a", True), ("bc", False), ("de", True)]


@pytest.mark.parametrize("room", [(1, MUCH), (MUCH, 1)])
async def test_only_the_writes_of_several_callers_are_split_for_lack_of_room(room):
    queue = Queue(room)
    queue.put("ab")
    queue.put("cd", is_joined=True)
    assert queue.appends() == ["ab", "c", "d"]


async def test_jobs_need_no_room_and_pass_all_but_each_other_and_a_running_call():
    queue = Queue(room=(0, 0))
    queue.put("ab", is_joined=True)
    queue.writes[0].has_begun = True
    for letter in "xy":
        queue.put(letter, JobCondition(), most_bytes=0)
    assert queue.appends() == ["a", "x", "y"]


@pytest.mark.parametrize(("most_writes", "most_bytes"), [(1, MUCH), (MUCH, 1)])
async def test_the_queue_is_bounded_but_takes_any_first_request(monkeypatch, most_writes, most_bytes):
    monkeypatch.setattr(held_writes, "MAX_HELD", most_writes)
    queue = Queue()
    for letters in ("ab", "c"):
        queue.put(letters, most_bytes=most_bytes)
    assert (queue.errors(), queue.appends()) == ({"c": Overloaded}, ["ab"])


async def test_a_system_command_either_passes_or_is_refused():
    queue = Queue()
    assert queue.put("aB", is_joined=True, now=9) == "B"
    assert queue.put("C", now=10) == ""
    queue.futures["D"] = asyncio.Future()
    queue.futures["D"].cancel()
    assert queue.put("D", now=1) == ""
    assert (queue.errors(), queue.appends()) == ({"C": Overloaded}, ["a"])


async def test_a_refused_write_is_never_appended_and_a_running_call_is_never_refused():
    queue = Queue()
    for letter, timeout in zip("abcd", (2, 10, 2, 10), strict=True):
        queue.put(letter, timeout=timeout)
    queue.writes[0].has_begun = True
    queue.refuse_late(1)
    assert queue.errors() == {}
    queue.refuse_late(2)
    assert (queue.errors(), queue.appends(2)) == ({"a": OutcomeUnknown, "c": Overloaded}, ["abd"])


async def test_a_batch_is_dropped_whole_when_its_caller_cancels_or_leaves():
    queue = Queue()
    for letters in ("ab", "cd", "ef"):
        queue.put(letters, has_left=lambda has_left=letters == "cd": has_left)
    queue.futures["b"].cancel()
    assert queue.appends(1) == ["ef"]
    assert queue.errors() == dict.fromkeys("acd", Overloaded)


async def test_a_job_enters_an_empty_queue_and_a_running_call_keeps_no_session_alive():
    queue = Queue()
    queue.put("j", JobCondition())
    assert queue.sessions() == {0}
    queue.writes[0].has_begun = True
    assert queue.sessions() == set()


@pytest.mark.parametrize(
    ("now", "turn", "order"),
    [(0.04, (1, MUCH), "abcdexyz"), (1, (1, MUCH), "axbyczde"), (1, (MUCH, 1), "axbyczde"), (1, (2, MUCH), "axybczde")],
)
async def test_callers_take_turns_once_a_write_has_waited_even_if_no_further_one_arrives(now, turn, order):
    queue = Queue(turn=turn)
    queue.put("abcde", is_joined=True, id=1)
    queue.put("xyz", is_joined=True, id=2)
    assert (queue.appends(now), len(queue.queue)) == ([order], 0)


@pytest.mark.parametrize(("sends_frames", "order"), [(False, "ax bcd y"), (True, "axbycd")])
async def test_a_turn_splits_a_frame_but_no_batch(sends_frames, order):
    queue = Queue()
    for letters in ("a", "bcd"):
        queue.put(letters, id=1, sends_frames=sends_frames)
    queue.put("xy", is_joined=True, id=2)
    assert queue.appends(1) == [order]


async def test_a_session_gets_no_further_turns_over_a_second_connection():
    queue = Queue()
    queue.put("ab", is_joined=True, id=1, session=7)
    queue.put("cd", is_joined=True, id=2, session=7)
    queue.put("xyz", is_joined=True, id=3)
    assert queue.appends(1) == ["axbyczd"]


async def test_a_refusal_does_not_use_up_a_turn():
    queue = Queue()
    queue.put("abc", is_joined=True, id=1)
    queue.put("xyz", is_joined=True, id=2)
    queue.refuse_late(1)
    queue.futures["x"].cancel()
    assert queue.appends(1) == ["aybzc"]


async def test_the_rest_of_a_turn_that_is_cut_comes_after_the_others_and_before_its_callers_later_writes():
    queue = Queue(turn=(3, MUCH))
    queue.put("abcde", is_joined=True, id=1)
    queue.refuse_late(1)
    queue.pop()
    queue.put("x", id=2)
    queue.queue.cut_turn(1)
    assert queue.appends(1) == ["bxcde"]


@pytest.mark.parametrize(
    ("timeout", "has_failures", "order"), [(60, False, "axbyzcde"), (60, True, "axbyczde"), (2.1, False, "axbyczde")]
)
async def test_a_caller_that_is_behind_gets_the_turns_of_those_who_can_wait(timeout, has_failures, order):
    queue = Queue(has_failures=has_failures)
    queue.put("abcde", is_joined=True, timeout=timeout, id=1)
    queue.put("xyz", is_joined=True, timeout=2, id=2)
    assert queue.appends(1.5) == [order]


async def test_a_caller_that_will_be_in_time_gets_no_further_turns():
    queue = Queue(room=(2, MUCH))
    queue.put("abc", is_joined=True, timeout=60, id=1)
    queue.put("xyz", is_joined=True, timeout=30, id=2)
    queue.refuse_late(0.1)
    assert (queue.pop().command, queue.appends(1)) == ("a", ["xb", "yc", "z"])


async def test_a_full_queue_has_a_little_more_room_for_modest_callers(monkeypatch):
    monkeypatch.setattr(held_writes, "MAX_HELD", 16)
    queue = Queue()
    queue.put("abcdefghijklmnop", is_joined=True, id=1)
    queue.refuse_late(1)
    for caller, letter in enumerate("qxyz", 1):
        queue.put(letter, id=caller)
    assert queue.errors() == dict.fromkeys("qz", Overloaded)
