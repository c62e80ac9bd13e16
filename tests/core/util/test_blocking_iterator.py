"""A blocking iterator switches threads once for a batch, and loses or repeats no item by that."""

import pytest

from raftkit_core.errors import Unreachable
from raftkit_core.util.lasting_watch import LastingWatch
from raftkit_core.util.loop_thread import LoopEnded, LoopThread


@pytest.fixture
def thread():
    thread = LoopThread("client", lambda: thread.stop())
    yield thread
    thread.stop()


def iterator_of(thread, *steps):
    left = list(steps)

    async def batches():
        while True:
            if isinstance(step := left.pop(0), Exception):
                raise step
            yield step

    return thread.iterated(lambda: LastingWatch(batches))


def test_a_batch_takes_one_switch_of_threads(thread, monkeypatch):
    switches, run = [], LoopThread.run
    monkeypatch.setattr(LoopThread, "run", lambda *given: switches.append(1) or run(*given))
    items = iterator_of(thread, range(100), [100], range(101, 200))
    assert ([next(items) for _ in range(200)], len(switches)) == (list(range(200)), 3)
    items.close()


def test_an_error_comes_after_the_items_before_it_and_the_iterator_goes_on(thread):
    items = iterator_of(thread, [1, 2], Unreachable("down"), [3, 4])
    assert [next(items), next(items)] == [1, 2]
    with pytest.raises(Unreachable):
        next(items)
    assert next(items) == 3
    items.close()
    assert list(items) == []


def test_received_items_come_before_the_error_of_a_closed_client(thread):
    items = iterator_of(thread, [1, 2], [3])
    assert next(items) == 1
    thread.stop()
    assert next(items) == 2
    with pytest.raises(LoopEnded):
        next(items)
