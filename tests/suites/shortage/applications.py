"""Applications that store names. Each tells how often it has a name, so that a lost or repeated write shows."""

from collections import Counter
from dataclasses import dataclass

import pydantic

from raftkit_core import Replicated, command, index, query


class Keys:
    def __init__(self, machine="kv"):
        self.machine = machine

    def add(self, handle, name, ttl=None):
        return handle.kv_put(name, b"value" * 50, ttl=ttl)

    def request(self, name):
        return "PUT", f"/v1/kv/{name}", {"value": "text"}

    async def read(self, handle, consistency):
        found = await handle.kv_range(consistency=consistency)
        return Counter({each.key: each.version for each in found.records}), ()


class Author(pydantic.BaseModel):
    name: str
    _initial: str = ""

    @pydantic.model_validator(mode="after")
    def _derive(self):
        self._initial = self.name[0]
        return self


@dataclass
class Note:
    author: Author
    words: list[str]

    def __post_init__(self):
        self.words = sorted(self.words)


class Deterministic(Replicated, name="notes/1", run_on="all"):
    notes: dict[int, Note]

    @command
    def add(self, note: Note, ttl: float | None = None) -> Note:
        return _add(self, note, ttl)

    @command
    def drop(self, number: int) -> None:
        del self.notes[number]

    @query
    def read(self) -> tuple[list[str], list[str]]:
        return [each.author.name for each in self.notes.values()], []


class Indexed(Replicated, name="notes/1", run_on="leader"):
    notes: dict[int, Note] = {}  # noqa: RUF012
    by_author = index(notes, lambda note: (note.author.name, len(note.words)))
    by_word = index(notes, each=lambda note: note.words, unique=True)

    @command
    def add(self, note: Note, ttl: float | None = None) -> Note:
        return _add(self, note, ttl)

    @command
    def drop(self, number: int) -> None:
        del self.notes[number]

    @query
    def read(self) -> tuple[list[str], list[str]]:
        derived = [each.author._initial + each.author.name for each in (*self.by_author, *self.by_word)]
        return [each.author.name for each in self.notes.values()], derived


def _add(app, note, ttl):
    number = app.new_id()
    app.notes[number] = note
    app.notes[number].words.append(f"word {number}")
    if ttl:
        app.after(seconds=ttl).drop(number)
    return note


class Notes:
    def __init__(self, machine):
        self.machine = machine

    def add(self, handle, name, ttl=None):
        return self.machine(handle).add(Note(Author(name=name), []), ttl)

    def request(self, name):
        return "POST", "/v1/commands/add", {"note": {"author": {"name": name}, "words": []}}

    async def read(self, handle, consistency):
        names, derived = await self.machine(handle, consistency=consistency).read()
        return Counter(names), derived
