"""A subclass of ``str`` is text. ``released/test_same_results.py`` tries it for each parameter of each method."""

import asyncio
from collections import UserString, deque
from dataclasses import dataclass
from enum import Flag, StrEnum
from typing import Any, NamedTuple

import msgspec
import pytest
import tomlkit
from connections import closed_after, connected, done, each_connection, take
from lookalikes import TEXTS, Data, Text
from pydantic import BaseModel, HttpUrl

from raftkit_core import Config, Replicated, command, query
from raftkit_core.errors import BadCommand, BadRequest, RaftError
from raftkit_core.kv.codec import KvCodec
from raftkit_core.testing import rehearse
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.slow


class Size(StrEnum):
    LARGE = "large"


@dataclass(frozen=True)
class Line:
    item: str


class Pair(NamedTuple):
    left: str


class Box(msgspec.Struct):
    labels: set[str]


class Link(BaseModel):
    title: str
    url: HttpUrl


def notes(run_on):
    class Notes(Replicated, name="notes/1", run_on=run_on):
        texts: list[str]

        @command
        def kinds(
            self, text: str, by_name: dict[str, deque[str]], line: Line, pair: Pair, box: Box, other: Any, size: Size
        ) -> list[str]:
            ((name, (item,)),) = by_name.items()
            found = text, name, item, line.item, pair.left, *box.labels, *other, size
            return [f"{type(each).__name__} {each}" for each in found]

        @command
        def follow(self, link: Link) -> str:
            return f"{type(link.title).__name__} {link.title} {link.url.host}"

        @query
        def kind(self, text: str) -> str:
            return f"{type(text).__name__} {text}"

        @command
        def add(self, text: str) -> None:
            self.texts.append(text)

        @command
        def store(self) -> None:
            self.texts.append(Text("a"))

        @command
        def schedule(self) -> None:
            self.after(seconds=1).add(Text("a"))

    return Notes


def arguments(text):
    return text, {text: deque([text])}, Line(text), Pair(text), Box({text}), [text], Size.LARGE


@each_connection("leader", "follower", "Client", "SyncClient+retries", "raftkit_cluster")
@pytest.mark.parametrize("run_on", ["leader", "all"])
@pytest.mark.thorough(unless="^leader-leader$")
async def test_a_method_gets_plain_text_in_every_place(kind, run_on):
    machine = notes(run_on)

    async def program(handle):
        of = machine(handle)
        for make in TEXTS.values():
            assert await of.kinds(*arguments(make("a"))) == ["str a"] * 7 + ["Size large"]
            link = Link(title="", url="https://example.org").model_copy(update={"title": make("a")})
            assert await of.follow(link) == "str a example.org"
            assert await of.kind(make("a")) == await of.kind(make("a")).until() == "str a"
            async with closed_after(watch := of.kind(make("a")).watch()):
                assert await take(watch, 1) == ["str a"]
        for call in of.store, of.schedule:  # older nodes refuse these, so every node must
            with pytest.raises((RaftError, TypeError), match="Text"):
                await call()
        with pytest.raises(BadCommand):
            await of.kinds(Text("a"), (each for each in "a"), *arguments("a")[2:])

    async with connected(kind, machine) as cluster:
        await cluster.run(program(cluster.handle))


def test_a_rehearsal_takes_text_too_and_leaves_the_arguments_alone():
    given = arguments(tomlkit.string("a"))
    assert rehearse(notes("leader")).kinds(*given).result()[:7] == ["str a"] * 7
    assert type(given[2].item) is not str


def test_a_record_that_keeps_its_text_when_it_is_copied_is_refused():
    class Immutable(Line):
        def __deepcopy__(self, copies):
            return self

    text, by_name, _, *others = arguments("a")
    with pytest.raises(BadCommand, match="Text"):
        rehearse(notes("leader")).kinds(text, by_name, Immutable(Text("a")), *others).result()


@each_connection("leader", "Client")
async def test_a_value_that_consists_of_its_own_kind_is_not_text(kind):
    async with connected(kind) as cluster:
        for value in UserString("a"), Flag("Mode", "FAST").FAST:
            with pytest.raises(BadRequest, match="a name is printable text"):
                cluster.handle.lock(value)
            with pytest.raises(BadRequest, match="must be a str"):
                await cluster.handle.kv_ttl(value)


def test_a_subclass_of_config_keeps_its_own_fields():
    class Settings(Config, frozen=True, kw_only=True):
        size: Size = Size.LARGE

    settings = Settings(cluster=Text("shop"))
    assert (type(settings.cluster), type(settings.size)) == (str, Size)


@each_connection("leader", "follower", "SyncRaft", "raftkit_cluster")
async def test_an_embedded_get_of_none_finds_nothing(kind):
    async def program(handle):
        await done(handle.kv_put("None", b"1"))
        assert await done(handle.kv_get(None)) is None

    async with connected(kind) as cluster:
        await cluster.run(program(cluster.handle))


@each_connection("Client", "Client+retries")
async def test_a_request_that_cannot_be_encoded_fails_alone_and_at_once(kind):
    body = KvCodec().encode_command(Put("key", b"1"))
    async with connected(kind) as cluster, asyncio.timeout(1):
        await cluster.handle.write(body)
        with pytest.raises(BadCommand, match="cannot be encoded"):
            await cluster.handle.write(Data(body))
        outcomes = await cluster.handle.write_many([body, Data(body), body])
        assert [isinstance(each, BadCommand) for each in outcomes] == [False, True, False]
        assert (await cluster.handle.kv_range("key")).records[0].version == 3
