"""``raftkit call --each`` reads what databases and spreadsheets write exactly, or names the cause."""

import io
import json
from dataclasses import dataclass
from datetime import UTC, datetime, time
from decimal import Decimal

import pytest
from pydantic import BaseModel

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.remote.arguments import choices_at, parse_arguments
from raftkit_cli.remote.row_formats import RowReader
from raftkit_core import Replicated, command, query
from raftkit_core.replicated.description import call_from_json, describe_methods
from raftkit_core.replicated.machine import machine_type


class Fields:
    id: int
    price: Decimal = Decimal(1)
    weight: float = 1.0
    note: str | None = "none"
    paid: bool = False
    at: datetime | None = None
    opens_at: time | None = None
    code: bytes = b""
    parts: tuple[Decimal, ...] = ()


MEMBERS = {name: each for name, each in vars(Fields).items() if name not in ("__dict__", "__weakref__")}
Item = dataclass(type("Item", (), MEMBERS))
Model = type("Model", (BaseModel,), dict(MEMBERS))


class Shop(Replicated, run_on="leader"):
    loaded: list[Item]

    @command
    def items(self, rows: list[Item]) -> None:
        self.loaded += rows

    @command
    def models(self, rows: list[Model]) -> None: ...

    @query
    def labels(self) -> str:
        return ", ".join(f"{each.price} for {each.weight}" for each in self.loaded)


@pytest.fixture(params=["items", "models"])
def read(request):
    machine = machine_type(Shop)()
    listed = describe_methods(machine)
    (parameter,) = next(each.parameters for each in listed.methods if each.name == request.param)
    choices = choices_at(0, [parameter.schema], listed.definitions)

    def read(row_format, text, field, first=1):
        rows = RowReader(row_format, choices, listed.definitions).rows(io.BytesIO(text.encode()), first)
        call = call_from_json(machine, "command", request.param, {"rows": [json.loads(row.json) for row in rows]})
        return repr([getattr(row, field) for row in call.rows])

    return read


LONG = "1.123456789012345678901"
READ = [
    ("jsonl", f'{{"id":1,"price":100.00}}\n{{"id":2,"price":{LONG}}}', "price", [Decimal("100.00"), Decimal(LONG)]),
    ("jsonl", '{"id":1,"parts":[0.10]}', "parts", [(Decimal("0.10"),)]),
    ("json", '[{"id":1,"weight":19.989999999999998436},\n{"id":2.0,"weight":3}]\n', "weight", [19.99, 3.0]),
    ("json", '[{"id":1,"paid":1}, {"id":2,"paid":0}]', "paid", [True, False]),
    ("json", " [ ] ", "id", []),
    ("json", "", "id", []),
    ("csv", "id,price\n1,100.00\n2,\n", "price", [Decimal("100.00"), Decimal(1)]),
    ("csv", "\ufeffID;Price;\r\n1;19,90;\r\n;;\r\n", "price", [Decimal("19.90")]),
    ("csv", 'id,note\n"1",\n2,""\n3,"a,""b""\r\n\nc"\n4,007\n', "note", [None, "", 'a,"b"\r\n\nc', "007"]),
    ("csv", '"id ","note"\n"1",""\n', "note", [None]),
    ("csv", "id\tpaid\n1\tt\n2\tFALSE\n", "paid", [True, False]),
    ("csv", "id,at\n1,2030-01-02 09:30:00+00\n2,\n", "at", [datetime(2030, 1, 2, 9, 30, tzinfo=UTC), None]),
    ("csv", "id,code\n1,\\xff00\n2,/w==\n", "code", [b"\xff\0", b"\xff"]),
    ("csv", 'id,parts\n1,"[0.10,2]"\n', "parts", [(Decimal("0.10"), Decimal(2))]),
    ("csv", "id,at\n1,2030-01-02 9:30\n2,2030-01-02T09:30\n", "at", [datetime(2030, 1, 2, 9, 30)] * 2),
    ("csv", "id,at\n1,2030-01-02 09:30+00:00\n", "at", [datetime(2030, 1, 2, 9, 30, tzinfo=UTC)]),
    ("csv", "ID,Opens At\n1,9:30\n2,09:30\n3,9:30:00\n", "opens_at", [time(9, 30)] * 3),
]
REFUSED = [
    ("csv", 'id,parts\n1,"{1,2}"\n', r"select to_json\(parts\) as parts"),
    ("json", '[{"id":1},]', "row 2: it is not valid JSON"),
    ("json", '[{"id":1}', "row 1 is followed by neither"),
    ("json", '[{"id":1}]\n[{"id":2}]', "after the end of the array"),
    ("json", '{"id":1}', "no JSON array"),
    ("csv", "1,2\n", "line 1: the header has '1', which is none of the fields id, price"),
    ("csv", "id,ID\n", "'id' twice"),
    ("csv", "id,note\n1,a\nid,note\n", "line 3: it repeats the header"),
    ("csv", 'id,note\n1,"a\nb"\n2\n', "line 4: it has only the cell '2'"),
    ("csv", 'id,note\n1,"a\n2,b\n', "line 2: it is not valid CSV"),
    ("csv", "id,note\n,a\n", "id is empty"),
    ("csv", "id,\n1,a\n", "column without a name"),
    ("csv", "id;price\n1;1.234\n", "thousands separator"),
    ("csv", 'id,price\n1,"1,234"\n', "price must be a number"),
    ("csv", "id\n1.23457E+15\n", "id must be a whole number"),
    ("csv", "id,at\n1,45000\n", "at must be a time such as"),
]


def test_values_get_the_types_of_their_fields(read):
    for row_format, text, field, expected in READ:
        assert read(row_format, text, field) == repr(expected), text


def test_a_doubtful_file_is_refused_with_the_cause(read):
    for row_format, text, cause in REFUSED:
        with pytest.raises(CliError, match=cause):
            read(row_format, text, "id")


def test_a_load_goes_on_at_a_line_or_row(read):
    assert read("csv", "id\nbad\n\n2\n", "id", first=3) == "[2]"
    assert read("json", '[{"id":1},{"id":2}]', "id", first=2) == "[2]"


def test_an_argument_in_json_keeps_its_digits_too():
    listed = describe_methods(machine_type(Shop)())
    method = next(each for each in listed.methods if each.name == "items")
    arguments = parse_arguments(method, ['rows=[{"price":1.10,"weight":1.10}]'], listed.definitions)
    assert arguments == {"rows": [{"price": "1.10", "weight": 1.1}]}


@pytest.mark.slow
def test_each_format_is_loaded(raftkit, serving):
    row = '{"id":1,"price":100.00,"weight":19.989999999999998436}'
    with serving(Shop) as url:
        for row_format, text in ("jsonl", row), ("json", f"[{row}]"), ("csv", "id,price,weight\n1,100.00,19.99"):
            words = f"--timeout 30s call items --each rows --format {row_format}".split()
            assert raftkit(*words, endpoint=url, stdin=text).stdout == "rows loaded: 1\n"
        assert raftkit("--timeout", "30s", "call", "labels", endpoint=url).stdout.count("100.00 for 19.99") == 3
