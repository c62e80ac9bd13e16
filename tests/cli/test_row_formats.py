"""``raftkit call --each`` reads what databases and spreadsheets write exactly, or names the cause."""

import io
import json
import tracemalloc
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import Annotated, Literal

import msgspec
import pytest
from pydantic import BaseModel, BeforeValidator

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.remote.arguments import parse_arguments
from raftkit_cli.remote.csv_rows import CsvOptions
from raftkit_cli.remote.row_formats import RowReader
from raftkit_cli.remote.row_values import ROW_VALUES_MAX
from raftkit_cli.remote.schemas import choices_at
from raftkit_core import Replicated, command, query
from raftkit_core.errors import BadCommand
from raftkit_core.replicated.description import call_from_json, describe_methods
from raftkit_core.replicated.encoding.datatypes import convert
from raftkit_core.replicated.machine import machine_type
from raftkit_core.util.shell_words import shell_word


class Fields:
    id: int
    price: Decimal = Decimal(1)
    weight: float = 1.0
    note: str | None = "none"
    paid: bool = False
    at: datetime | None = None
    opens_at: time | None = None
    day: date | None = None
    code: bytes = b""
    parts: tuple[Decimal, ...] = ()
    codes: tuple[bytes, ...] = ()
    by_code: dict[bytes, int] | None = None
    room: int | str = 0
    size: Literal["S", "L"] = "S"


MEMBERS = {name: each for name, each in vars(Fields).items() if name not in ("__dict__", "__weakref__")}
Item = dataclass(type("Item", (), MEMBERS))
Model = type("Model", (BaseModel,), dict(MEMBERS))
Struct = type("Struct", (msgspec.Struct,), dict(MEMBERS))


class Parsed(BaseModel):
    code: Annotated[bytes, BeforeValidator(lambda given: bytes.fromhex(given) if isinstance(given, str) else given)]
    name: str | bytes = ""
    inner: Model | None = None


class Shop(Replicated, run_on="leader"):
    loaded: list[Item]

    @command
    def items(self, rows: list[Item]) -> None:
        self.loaded += rows

    @command
    def models(self, rows: list[Model]) -> None: ...

    @command
    def structs(self, rows: list[Struct]) -> None: ...

    @command
    def parsed(self, row: Parsed) -> None: ...

    @query
    def labels(self) -> str:
        return ", ".join(f"{each.price} for {each.weight}" for each in self.loaded)


@pytest.fixture(params=["items", "models", "structs"])
def read(request):
    machine = machine_type(Shop)()
    listed = describe_methods(machine)
    (parameter,) = next(each.parameters for each in listed.methods if each.name == request.param)
    choices = choices_at(0, [parameter.schema], listed.definitions)

    def read(row_format, text, field, first=1, **options):
        reader = RowReader(row_format, choices, listed.definitions, CsvOptions(**options))
        read.warnings = reader.value_warnings.warnings
        rows = reader.rows(io.BytesIO(text.encode()), first)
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
    ("csv", 'id,opens_at\n1,"09:30:00,5"\n2,09:30:00.5\n', "opens_at", [time(9, 30, 0, 500_000)] * 2),
    (
        "csv",
        "id,at\n1,2030-01-02t09:30z\n2,2030-01-02 09:30:00 +0000\n",
        "at",
        [datetime(2030, 1, 2, 9, 30, tzinfo=UTC)] * 2,
    ),
    ("csv", "id,at\n1,2030-01-02 09:30:00.1234567\n", "at", [datetime(2030, 1, 2, 9, 30, 0, 123_457)]),
    ("csv", "id,day\n1,2030-01-02\n", "day", [date(2030, 1, 2)]),
    ("json", r'[{"id":1,"code":"\\x00ff41"},{"id":2,"code":"AP9B"}]', "code", [b"\0\xffA"] * 2),
    ("jsonl", r'{"id":1,"codes":["\\x00","/w=="]}', "codes", [(b"\0", b"\xff")]),
    ("jsonl", '{"id":1,"by_code":{"/w==":1}}', "by_code", [{b"\xff": 1}]),
    ("jsonl", r'{"id":1,"note":"\\x00"}', "note", [r"\x00"]),
    ("csv", "id,room\n1,7\n2,007\n3,+49\n4,0\n", "room", [7, "007", "+49", 0]),
    ("csv", "id,note\n 1, a \n", "note", [" a "]),
]
REFUSED = [
    ("jsonl", r'{"id":1,"code":"\\x0"}', "line 1: code must have pairs of hexadecimal digits"),
    ("jsonl", '{"id":1,"at":45000}', "line 1: at must be a time such as"),
    ("jsonl", '{"id":1,"at":2462503.5}', "at must be a time such as"),
    ("jsonl", '{"id":1,"at":"20300102"}', "at must be a time such as"),
    ("jsonl", '{"id":1,"at":20300102093000}', "at must be a time such as"),
    ("json", '[{"id":1,"opens_at":930}]', "row 1: opens_at must be a time such as 09:30:00"),
    ("csv", "id, note\n1, a\n", "a space before 'note'; add --skip-spaces"),
    ("csv", 'id,note\n1, "a, b"\n', "it has 3 cells.*--skip-spaces"),
    ("csv", "id,size\n1, L\n", "size is ' L', with a space before it; add --skip-spaces"),
    ("csv", "id,weight\n1, \n", "weight must be a number.*--skip-spaces"),
    ("csv", "id,Made By\n1,a\n", f"add --skip-column {shell_word('Made By')}"),
    ("csv", ",id\n0,1\n", f"add --skip-column {shell_word('')}"),
    ("csv", 'id,parts\n1,"{1,2}"\n', r"select to_json\(parts\) as parts"),
    ("json", '[{"id":1},]', "row 2: it is not valid JSON"),
    ("json", '[{"id":1}', "row 1 is followed by neither"),
    ("json", '[{"id":1}]\n[{"id":2}]', "after the end of the array"),
    ("json", '{"id":1}', "not a JSON array"),
    ("csv", "1,2\n", "line 1: the header has '1', which is none of the fields id, price"),
    ("csv", "Orders in May\nid,note\n1,a\n", "if it is a title, delete all lines above the header"),
    ("csv", "Orders;;\n\nid;note\n1;a\n", "if it is a title"),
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
    *(
        ("csv", f"id,opens_at\n1,{each}\n", "line 2: opens_at must be")
        for each in ("12", "0930", "12+01:00", "9:30.5", "9:30 PM", "25:00")
    ),
    *(
        ("csv", f"id,at\n1,2030-{each}\n", "line 2: at must be")
        for each in ("01-02 12", "01-02+01:00", "02-30 09:30", "W01-1")
    ),
    ("csv", "id,day\n1,20300102\n", "line 2: day must be a date"),
]


def test_values_get_the_types_of_their_fields(read):
    for row_format, text, field, expected in READ:
        assert read(row_format, text, field) == repr(expected), text
        assert not read.warnings(), text


def test_a_full_time_keeps_its_text_because_a_union_may_store_that():
    choices = [{"type": "object", "properties": {"at": {"anyOf": [{"type": "string", "format": "date-time"}]}}}]
    for text in "2030-01-02 09:30:00", "2030-01-02T09:30:00.5Z", "2030-01-02 09:30:00+0100":
        (row,) = RowReader("csv", choices, {}, CsvOptions()).rows(io.BytesIO(f"at\n{text}\n".encode()), 1)
        assert json.loads(row.json) == {"at": text}


def test_a_doubtful_file_is_refused_with_the_cause(read):
    for row_format, text, cause in REFUSED:
        with pytest.raises(CliError, match=cause):
            read(row_format, text, "id")


def test_text_is_never_stored_as_the_bytes_of_its_characters(read):
    for fields in '"code":"hello"', '"codes":["hello"]', '"by_code":{"hello":1}':
        with pytest.raises(BadCommand, match="base64"):
            read("jsonl", f'{{"id":1,{fields}}}', "id")


def test_a_model_without_unions_refuses_text_for_bytes():
    class Plain(BaseModel):
        code: bytes

    assert convert({"code": "AP9B"}, Plain).code == b"\0\xffA"
    with pytest.raises(msgspec.ValidationError, match="base64"):
        convert({"code": r"\x00ff41"}, Plain)


def test_a_validator_may_read_another_notation_of_bytes():
    def parsed(**row):
        return call_from_json(machine_type(Shop)(), "command", "parsed", {"row": row}).row

    assert parsed(code="00ff41").code == b"\0\xffA"
    assert parsed(code="aGVsbG8=", name="hello") == Parsed(code=b"hello", name="hello")
    with pytest.raises(BadCommand, match="base64"):
        parsed(code="00", inner={"id": 1, "code": r"\x00ff41"})


@pytest.mark.parametrize("read", ["models"], indirect=True)
def test_a_model_takes_unix_time(read):
    for number in 1893456000, 1893456000000:
        assert read("jsonl", f'{{"id":1,"at":{number}}}', "at").startswith("[datetime.datetime(2030, 1, 1, 0, 0")


def test_a_value_that_may_mean_something_else_gets_one_warning(read):
    for field, text, doubt in [
        ("price", "19.989999999999998436", "printed float"),
        ("price", "0.30000000000000004", "printed float"),
        ("price", "-1234.5599999999999", "printed float"),
        ("code", "0x00ff41", "read as base64"),
        ("code", "D41D8CD98F00B204E9800998ECF8427E", "read as base64"),
        ("note", "NULL", "stored as text"),
        ("note", r"\N", "stored as text"),
        ("note", ' "a"', "--skip-spaces"),
    ]:
        read("csv", f"id,{field}\n1,\n2,{text}\n3,{text}\n", field)
        (warning,) = read.warnings()
        assert warning.startswith(f"line 3: {field} is {text!r}, ")
        assert doubt in warning
    for exact in "1.000000000000000001", "19.990000000000000000", "0.3333333333333333", "12345678901234567.89":
        assert read("jsonl", f'{{"id":1,"price":{exact}}}', "price") == repr([Decimal(exact)])
        assert not read.warnings(), exact


def test_spaces_and_columns_are_skipped_on_request(read):
    text = 'id, note, size\n1,  "a, ""b""", L\n2, "", S\n3, , S\n4, " c", S\n5, d , S\n'
    assert read("csv", text, "note", skips_spaces=True) == repr(['a, "b"', "", None, " c", "d "])
    text = ",id,Made By,note\n0,1,ann,a\n"
    assert read("csv", text, "note", skipped_columns=["", "made_by"]) == "['a']"
    assert read("csv", text, "note", skipped_columns=["", "Made By", "note"]) == "['none']"
    with pytest.raises(CliError, match="no column 'nope' to skip"):
        read("csv", text, "note", skipped_columns=["nope"])


@pytest.mark.slow
@pytest.mark.parametrize("read", ["items"], indirect=True)
@pytest.mark.thorough
def test_a_row_above_the_limits_is_refused_before_it_is_split(read):
    values = f"[{'0,' * ROW_VALUES_MAX}0]"
    for row_format, text, cause in [
        ("csv", "id\n" + "," * 5_000_000, "line 2: .* 65,536 cells"),
        ("csv", "id\n" + '"\n",' * 70_000, "line 2: .* 65,536 cells"),
        ("csv", 'id\n"' + f"{'a' * 2**20}\n" * 17, "line 2: its row is larger than the limit of 16MiB"),
        ("csv", f'id,parts\n1,"{values}"', "line 2: parts: .* 1,000,000 values"),
        ("jsonl", values, "line 1: .* 1,000,000 values"),
        ("json", f'[{{"id":1}},{values}]', "row 2: .* 1,000,000 values"),
    ]:
        with pytest.raises(CliError, match=cause):
            read(row_format, text, "id")
    note = "," * (ROW_VALUES_MAX + 1)
    assert read("csv", f'id,note\n1,"{note}\n{note}"', "id") == "[1]"
    assert read("json", f'[{{"id":1}},{{"id":2,"note":"{note}"}},{{"id":3}}]', "id") == "[1, 2, 3]"


def test_the_window_over_an_array_cuts_no_row(monkeypatch):
    text = b'[1, 12345.5e3, 678, "a,b", [1,2], 90123]'
    for size in range(3, len(text)):
        monkeypatch.setattr("raftkit_cli.remote.row_formats.ROW_VALUES_MAX", size)
        rows = RowReader("json", [{}], {}).rows(io.BytesIO(text), 1)
        assert [json.loads(row.json) for row in rows] == json.loads(text)


def test_a_small_array_reserves_little_memory(tmp_path):
    (tmp_path / "rows").write_text("[1]")
    tracemalloc.start()
    try:
        with (tmp_path / "rows").open("rb") as file:
            assert len(list(RowReader("json", [{}], {}).rows(file, 1))) == 1
        assert tracemalloc.get_traced_memory()[1] < 2**24
    finally:
        tracemalloc.stop()


def test_a_load_goes_on_at_a_line_or_row(read):
    assert read("csv", "id\nbad\n\n2\n", "id", first=3) == "[2]"
    assert read("json", '[{"id":1},{"id":2}]', "id", first=2) == "[2]"


def test_an_argument_in_json_keeps_its_digits_too():
    listed = describe_methods(machine_type(Shop)())
    method = next(each for each in listed.methods if each.name == "items")
    arguments = parse_arguments(method, ['rows=[{"price":1.10,"weight":1.10}]'], listed.definitions)
    assert arguments == {"rows": [{"price": "1.10", "weight": 1.1}]}


@pytest.mark.slow
@pytest.mark.thorough
def test_each_format_is_loaded(raftkit, serving):
    row = '{"id":1,"price":100.00,"weight":19.989999999999998436}'
    with serving(Shop) as url:
        for row_format, text in ("jsonl", row), ("json", f"[{row}]"), ("csv", "id,price,weight\n1,100.00,19.99"):
            words = f"--timeout 30s call items --each rows --format {row_format}".split()
            assert raftkit(*words, endpoint=url, stdin=text).stdout == "rows loaded: 1\n"
        assert raftkit("--timeout", "30s", "call", "labels", endpoint=url).stdout.count("100.00 for 19.99") == 3


@pytest.mark.slow
def test_the_command_has_the_options_for_csv_and_shows_warnings(raftkit, serving):
    words = ["--timeout", "30s", "call", "items", "--each", "rows", "--skip-spaces", "--skip-column", "by"]
    with serving(Shop) as url:
        done = raftkit(*words, "--format", "csv", endpoint=url, stdin="id, by, price\n1, ann, 0.30000000000000004")
        assert done.stdout == "rows loaded: 1\n"
        assert "Warning: line 2: price is '0.30000000000000004'" in done.stderr
        assert "--format csv" in raftkit(*words, endpoint=url, stdin="{}").stderr
