"""Large calls and batches are split into steps, which changes neither their order nor what readers see."""

import asyncio
import base64
import json
import threading

import pydantic
import pytest
from class_forms import both_forms

from raftkit_core import ReadPolicy, Replicated, command, query
from raftkit_core.types.keys import If, Range
from raftkit_core.types.kv import Put
from raftkit_http.server.connection import REQUESTS_PER_ITERATION, Arrivals
from suites.limits.loaded_class import Model
from suites.limits.sending import begin, session
from suites.limits.served_node import served

pytestmark = pytest.mark.slow

COUNT = 600
threads = set()


class Traced(pydantic.BaseModel):
    id: int

    @pydantic.field_validator("id")
    @classmethod
    def trace(cls, number):
        threads.add(threading.current_thread())
        return number


class Shelf(Replicated, name="shelf/1", run_on="all"):
    rows: dict[int, Model]
    order: list[str]

    @command
    def put(self, rows: list[Model], spoil: bool = False) -> None:
        self.order.append("put")
        self.rows.update(enumerate(rows))
        if spoil:
            self.rows[-1] = "no model"

    @command
    def mark(self) -> list[str]:
        self.order.append("mark")
        return self.order

    @query
    def size(self) -> int:
        return len(self.rows)

    @query
    def count(self, rows: list[Traced]) -> int:
        return len(rows)


ROWS = [Model(id=number, name="ann") for number in range(COUNT)]


def size_in(machine):
    return len(machine.state.rows)


@both_forms(Shelf)
async def test_a_small_call_does_not_overtake_a_large_one(kind):
    async with served(kind) as (raft, _, _):
        _, order = await asyncio.gather(kind(raft).put(ROWS), kind(raft).mark())
        assert order == ["put", "mark"]


@pytest.mark.parametrize("spoil", [False, True])
@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.thorough(unless="False-False")
async def test_no_reader_sees_a_commit_that_is_not_finished(spoil, waits):
    async with served(Shelf) as (raft, _, _):
        machine, shelf = raft.machine, Shelf(raft)
        put = asyncio.create_task(shelf.put(ROWS, spoil))
        while not dict.__len__(machine._state.get("rows")):  # the method has run, and its changes are being checked
            assert not put.done(), "it was committed in one step"
            await asyncio.sleep(0)
        assert machine._unfinished is not None
        size = await raft.read(size_in, ReadPolicy.STALE) if waits else size_in(machine)
        assert size == (0 if spoil else COUNT)
        (outcome,) = await asyncio.gather(put, return_exceptions=True)
        assert isinstance(outcome, TypeError) if spoil else outcome is None
        assert await shelf.size() == size


@both_forms(Shelf)
@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
async def test_only_large_arguments_are_validated_in_a_thread(kind, consistency):
    async with served(kind) as (raft, _, _):
        for count in (3, COUNT):
            rows = [Traced(id=number) for number in range(count)]
            threads.clear()
            assert await kind(raft, consistency=consistency).count(rows) == count
            assert (threading.current_thread() in threads) == (count == 3)


async def test_a_batch_of_wide_transactions_is_encoded_in_steps(monkeypatch):
    async with served() as (raft, _, _):
        codec, iterations, encoded_in = raft._writes.envelopes, [0], []
        encode = codec.of
        monkeypatch.setattr(codec, "of", lambda command: encoded_in.append(iterations[0]) or encode(command))
        wide = If(then=[If(then=[Range("a")] * 125)] * 8)
        written = asyncio.create_task(raft.write_many([wide] * 16, timeout=60))
        while not written.done():
            iterations[0] += 1
            await asyncio.sleep(0)
        assert all(each.data.succeeded for each in await written)
        assert max(map(encoded_in.count, encoded_in)) <= 10


async def test_requests_that_arrive_together_begin_in_order_over_several_iterations():
    arrivals, begun = Arrivals(), []
    for number in range(200):
        if arrivals.admit(lambda number=number: begun.append(number)):
            begun.append(number)
    counts = [0]
    while counts[-1] < 200:
        counts.append(len(begun))
        assert counts[-1] - counts[-2] <= REQUESTS_PER_ITERATION
        await asyncio.sleep(0)
    assert begun == list(range(200))


async def test_a_large_event_of_an_etcd_watch_is_one_chunk():
    value = b"v" * 300_000
    async with served() as (raft, url, _), session() as http:
        async with await begin(http, url, "POST", "/v3/watch", {"create_request": {"key": "YQ=="}}) as response:
            await raft.write(Put("a", value))
            await raft.write(Put("a", b"small"))
            chunks = [b""]
            while len(chunks) <= 3:
                data, is_end = await response.content.readchunk()
                chunks[-1] += data
                chunks += [b""] * is_end
        values = [json.loads(each)["result"]["events"][0]["kv"]["value"] for each in chunks[1:3]]
        assert list(map(base64.b64decode, values)) == [value, b"small"]
