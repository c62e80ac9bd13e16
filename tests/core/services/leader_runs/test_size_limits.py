"""The size limits of calls, timers and corrections of a class that runs on the leader."""

import json
from collections import deque
from contextlib import suppress
from dataclasses import dataclass

import pytest
from tills import followers, running

from raftkit_core import Config, Replicated, command
from raftkit_core.errors import BadCommand, CommandRejected
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.replicated.leader.paths import MAX_SHOWN_BYTES
from raftkit_core.types.data import CorrectState, PreviewCorrection

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


@dataclass
class Document:
    body: str


class Archive(Replicated, run_on="leader"):
    notes: dict[str, str]
    documents: dict[str, Document]
    lines: list[str]
    tags: set[str]
    queue: deque[str]

    @command
    def add(self, document: Document) -> int:
        return len(document.body)

    @command
    def add_later(self, size: int) -> None:
        self.after(seconds=60).add(Document("x" * size))


async def correct(raft, path, value):
    text = None if value is None else json.dumps(value)
    return await raft.call(CorrectState(path, text, (await NodeAccess(raft).data.get(path, 5)).check))


async def test_a_record_among_the_arguments_counts_once():
    async with running(3, Archive, config=Config(max_entry_bytes=10_000)) as (cluster, leader):
        for raft in leader, followers(cluster, leader)[0]:
            async with raft.open_session() as session:
                for archive in Archive(raft), Archive(session):
                    assert await archive.add(Document("x" * 9800)) == 9800
                    with pytest.raises(BadCommand, match=r"takes 10\d\d\d bytes, max_entry_bytes is 10000"):
                        await archive.add(Document("x" * 10_000))


async def test_a_timer_says_that_its_record_counts_twice():
    async with running(1, Archive) as (_, raft):
        await Archive(raft).add_later(32_600)
        with pytest.raises(CommandRejected, match="count twice"):
            await Archive(raft).add_later(32_768)


async def test_the_largest_corrected_record_can_be_corrected_again():
    fitting = "x" * (MAX_SHOWN_BYTES - 5)
    async with running(1, Archive) as (_, raft):
        preview = await raft.call(PreviewCorrection(["notes", "a"], json.dumps(fitting), ""))
        assert preview.json == json.dumps(fitting)
        await correct(raft, ["notes", "a"], fitting)
        with pytest.raises(CommandRejected, match="more than 65536 bytes"):
            await correct(raft, ["notes", "a"], fitting + "x")
        assert raft.machine.state.notes == {"a": fitting}
        await correct(raft, ["notes", "a"], None)
        assert raft.machine.state.notes == {}


@pytest.mark.parametrize(
    ("path", "value"),
    [
        (["documents", "a", "body"], "x" * MAX_SHOWN_BYTES),
        (["documents", "b"], {"body": "x" * MAX_SHOWN_BYTES}),
        (["lines"], ["x" * 100] * 700),
        (["notes"], {"a": "", "b": "x" * MAX_SHOWN_BYTES}),
    ],
    ids=["field", "new record", "list", "value in a dict"],
)
async def test_a_correction_stores_nothing_above_the_limit(path, value):
    async with running(1, Archive) as (_, raft):
        await correct(raft, ["documents", "a"], {"body": "old"})
        before = await NodeAccess(raft).data.get(path[:1], 5)
        with pytest.raises(CommandRejected, match="more than 65536 bytes"):
            await correct(raft, path, value)
        await Archive(raft).add(Document(""))  # its effect would have what the refusal has left
        assert await NodeAccess(raft).data.get(path[:1], 5) == before
        await correct(raft, ["documents", "a", "body"], "new")
        assert raft.machine.state.documents == {"a": Document("new")}


@pytest.mark.parametrize("name", ["lines", "tags", "queue"])
@pytest.mark.thorough(unless="lines")
async def test_the_largest_corrected_collection_can_be_corrected_again(name):
    items = [f"{number:09}" for number in range(6500)]
    async with running(1, Archive) as (_, raft):
        for padding in range(540, 490, -1):
            with suppress(CommandRejected):
                await correct(raft, [name], [*items, "x" * padding])
                break
        assert padding == 540 - 12
        assert len(getattr(raft.machine.state, name)) == 6501
        await correct(raft, [name], [])


async def test_the_preview_refuses_a_record_above_the_limit():
    async with running(1, Archive) as (_, raft):
        with pytest.raises(CommandRejected, match="more than 65536 bytes"):
            await raft.call(PreviewCorrection(["notes", "a"], json.dumps("x" * MAX_SHOWN_BYTES), ""))


async def test_a_large_dict_of_small_records_can_be_set():
    async with running(1, Archive) as (_, raft):
        await correct(raft, ["notes"], dict.fromkeys("abc", "x" * 40_000))
        await correct(raft, ["notes", "b"], None)
        assert list(raft.machine.state.notes) == ["a", "c"]
