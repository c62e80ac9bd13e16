"""A replicated class with the arguments that cost a node the most. Its methods do next to nothing."""

import dataclasses

import pydantic

from raftkit_core import Replicated, command, query


class Model(pydantic.BaseModel):
    id: int
    name: str


class Defaults(pydantic.BaseModel):
    id: int = 0


Wide = pydantic.create_model("Wide", **{f"f{number}": (int, ...) for number in range(7)})


@dataclasses.dataclass
class Record:
    id: int
    name: str


class OnEveryNode(Replicated, name="loaded/1", run_on="all"):
    models: dict[int, Model]
    wide: dict[int, Wide]
    records: dict[int, Record]
    numbers: dict[str, int]
    corrected: dict[int, Model]

    @command
    def put_models(self, rows: list[Model]) -> None:
        self.models.update(enumerate(rows))

    @command
    def put_wide(self, rows: list[Wide]) -> None:
        self.wide.update(enumerate(rows))

    @command
    def put_records(self, rows: list[Record]) -> None:
        self.records.update(enumerate(rows))

    @command
    def put_numbers(self, rows: dict[str, int]) -> None:
        self.numbers.update(rows)

    @command
    def ignore(self, rows: list[Defaults]) -> None:
        pass

    @query
    def count(self, rows: list[Model]) -> int:
        return len(rows)


class Loaded(OnEveryNode, name="loaded/1", run_on="leader"):
    pass
