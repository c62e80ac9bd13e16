"""A class holds parts as attributes. They keep their generic types, and one command changes them atomically."""

from collections import deque
from dataclasses import dataclass
from functools import cached_property
from typing import Generic, TypeVar

import pytest

from core.replicated.test_over_http import node
from raftkit_core import Part, Replicated, command, procedure, query
from raftkit_core.errors import BadCommand, ConfigError
from raftkit_core.recipes import WorkQueue
from raftkit_core.replicated.machine import machine_type
from raftkit_core.state_machine.levels import Levels
from raftkit_core.testing import advance, check_upgrade, rehearse
from raftkit_http import Client

T = TypeVar("T")
U = TypeVar("U")


class Empty(Exception):
    pass


@dataclass
class Edit:
    line: int


class Stack(Part, Generic[T]):
    items: deque[T]

    @cached_property
    def height(self) -> int:
        return len(self.items)

    @command
    def push(self, item: T, seconds: float = 0) -> int:
        self.items.append(item)
        if seconds:
            self.after(seconds=seconds, key="drop").pop()
        return self.height

    @command
    def pop(self) -> T:
        if not self.items:
            raise Empty("nothing is left")
        return self.items.pop()

    @query
    def all(self) -> list[T]:
        return list(self.items)

    @procedure
    async def pop_when_there(self) -> T:
        await self.all().until(timeout=5)
        return await self.pop()


class History(Part, Generic[U]):
    done: Stack[U]
    undone: Stack[list[U]]

    @command
    def undo(self, count: int) -> None:
        self.undone.push([self.done.pop().result() for _ in range(count)]).result()


class Editor(Replicated, run_on="all"):
    history: History[Edit]
    names: Stack[str]
    saves: int

    @command
    def save_and_undo(self, count: int) -> None:
        self.saves += 1
        self.names.push(f"save {self.saves}").result()
        self.history.undo(count).result()

    @command
    def try_undo(self, count: int) -> None:
        try:
            self.history.undo(count).result()
        except Empty:
            self.names.push("failed").result()

    @command
    def push_later(self) -> None:
        self.after(seconds=2).names.push("later")

    @command
    def misuse(self) -> str:
        return self.names.pop_when_there().result()


async def test_nested_parts_keep_their_types_on_a_node_and_over_http():
    async with node(Editor) as (raft, url), Client([url]) as client:
        for editor in (Editor(raft), Editor(client)):
            assert [await editor.history.done.push(Edit(line)) for line in (1, 2)] == [1, 2]
            await editor.history.undo(2)
            assert await editor.history.undone.pop_when_there() == [Edit(2), Edit(1)]
            with pytest.raises(Empty, match=r"^nothing is left$"):
                await editor.names.pop()
            with pytest.raises(BadCommand):
                await editor.names.push(Edit(1))


def test_a_failing_command_undoes_its_changes_in_all_parts():
    editor = rehearse(Editor)
    editor.history.done.push(Edit(1)).result()
    with pytest.raises(Empty):
        editor.save_and_undo(2).result()
    assert editor.names.all().result() == []
    editor.try_undo(2).result()
    assert editor.history.done.all().result() == [Edit(1)]
    editor.save_and_undo(1).result()
    assert editor.names.all().result() == ["failed", "save 1"]
    assert editor.history.undone.all().result() == [[Edit(1)]]


def test_each_part_has_its_own_timer_keys():
    editor = rehearse(Editor, step_ms=0)
    editor.names.push("a", seconds=1).result()
    editor.history.done.push(Edit(1), seconds=2).result()
    advance(editor.names, seconds=1)
    assert (editor.names.all().result(), editor.history.done.all().result()) == ([], [Edit(1)])


def test_a_procedure_runs_in_the_caller_and_not_in_a_command():
    editor = rehearse(Editor)
    editor.push_later().result()
    assert editor.names.pop_when_there().result() == "later"
    with pytest.raises(TypeError, match="runs in the caller's process"):
        editor.misuse().result()
    with pytest.warns(RuntimeWarning, match=r"pop_when_there\(\) lacks \.result\(\)"):
        editor.names.pop_when_there()
    with pytest.raises(ConfigError, match="not an async method"):
        procedure(lambda self: None)


def test_a_caller_cannot_read_the_state_of_a_part():
    with pytest.raises(AttributeError, match=r"Editor\.names\.items is state of the cluster"):
        rehearse(Editor).names.items  # noqa: B018


def test_a_subclass_of_a_part_runs_by_itself_and_as_a_part():
    class Edits(Stack[Edit]):
        items: deque[Edit] = deque([Edit(7)])  # noqa: RUF012

    class Holder(Replicated, run_on="all"):
        edits: Edits

    class Heir(Holder):
        pass

    for edits in (rehearse(Edits), rehearse(Heir).edits):
        assert edits.pop().result() == Edit(7)


def test_names_beside_a_subclass_do_not_change_the_types_of_its_base():
    T, Delivery = TypeVar("T"), int  # noqa: F841, N806 - WorkQueue has these names in its annotations

    class Edits(WorkQueue[Edit]):
        pass

    edits = rehearse(Edits)
    edits.put(Edit(1)).result()
    assert edits.take().result().item == Edit(1)


def test_a_generic_class_that_is_no_part_gets_its_argument_too():
    class Box(Replicated, Generic[T], run_on="all"):
        @command
        def put(self, item: T) -> None: ...

    class Numbers(Box[int]):
        pass

    assert Levels.of(machine_type(Numbers)()).description(1)["command[put].item"] == "int"


@pytest.mark.slow
def test_a_release_adds_a_part_or_a_method_of_a_part_by_its_name():
    class Larger(Stack[str]):
        @command
        def clear(self) -> None:
            self.items.clear()

    def release(additions):
        class Editor2(Editor, new_in={2: additions}):
            names: Larger
            more: Stack[int]

        return Editor2

    def use(editor):
        editor.names.push("a").result()

    check_upgrade(Editor, release(["more", "names.clear"]), use)
    with pytest.raises(AssertionError, match=r"new_in = \{2: \[.*'more\.items'.*'names\.clear'\]"):
        check_upgrade(Editor, release(["more"]), use)
