"""The plan of where a type has decimals: it finds them at any depth, is made once, and skips everything else."""

import json
import sys
from dataclasses import make_dataclass
from decimal import Decimal
from itertools import product
from typing import Any

import pytest
from decimal_places import CONTAINERS, Tree, model, nested
from pydantic import BaseModel

from raftkit_core.replicated.encoding.annotations import with_model_unions
from raftkit_core.replicated.encoding.datatypes import convert, decoder
from raftkit_core.replicated.encoding.decimals import STEP_CONTAINERS, STEP_NUMBERS, plan_of, with_decimals


def read(kind, text):
    return with_decimals(json.loads(text), kind, text)


@pytest.mark.slow
def test_a_number_is_read_like_text_in_each_container_within_each_other():
    checked = 0
    for outer, inner in product(CONTAINERS, repeat=2):
        try:
            kind, text = nested(outer, inner)
            decoder(kind := with_model_unions(kind))
            convert(json.loads(text.replace("N", "1")), kind)
        except Exception:  # msgspec or pydantic does not support this pair
            continue
        checked += 1
        for number in "12.5", "25.10", "1e2", "1.234567890123456789":
            wanted = convert(json.loads(text.replace("N", f'"{number}"')), kind)
            assert repr(convert(read(kind, text.replace("N", number)), kind)) == repr(wanted), (outer, inner)
    assert checked >= 500


class Open(BaseModel, extra="allow"):
    filled: int


@pytest.mark.parametrize("other", [model("Noted", value=Any, filled=int), Open])
def test_a_number_that_may_be_meant_for_any_stays_a_float(other):
    """A validator may fill in a missing field, so either model may get the number."""
    kind = with_model_unions(other | model("Taxed", value=Decimal, tax=int))
    assert repr(read(kind, '{"value": 1.10}')) == "{'value': 1.1}"
    assert repr(read(kind, '{"value": 1.10, "tax": 1}')["value"]) == "Decimal('1.10')"


def test_an_exponent_that_no_decimal_has_is_left_to_be_refused():
    assert read(Decimal, "1e-9999999999999999999999") == "1e-9999999999999999999999"


def calls_in(kind, data):
    """Count the calls of Python and C functions that a request causes after an earlier one of the same type."""
    text = json.dumps(data)
    read(kind, text)
    data = json.loads(text)
    events = []
    former = sys.getprofile()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        with_decimals(data, kind, text)
    finally:
        sys.setprofile(former)
    return events.count("call") + events.count("c_call")


def test_floats_beside_a_decimal_cost_nothing():
    kind = make_dataclass("Call", [("fee", Decimal), ("rows", list[dict[str, float]])])
    few, many = ({"fee": 1.5, "rows": [{"a": 1.5}] * count} for count in (1, 500))
    assert calls_in(kind, few) == calls_in(kind, many)


def test_the_floats_of_a_row_with_a_decimal_cost_nothing():
    def calls_with(count):
        names = [f"f{number}" for number in range(count)]
        row = make_dataclass("Row", [("fee", Decimal), *((name, float) for name in names)])
        return calls_in(list[row], [dict.fromkeys(["fee", *names], 1.5)] * 3)

    assert calls_with(2) == calls_with(50)


def test_a_decimal_costs_a_few_calls_however_wide_its_record_is():
    names = [f"f{number}" for number in range(120)]
    row = make_dataclass("Row", [(name, Decimal) for name in names])
    assert calls_in(list[row], [dict.fromkeys(names, 1.5)] * 5) < 4 * 5 * len(names)


def test_the_json_is_decoded_again_only_for_a_number_in_place_of_a_decimal():
    assert with_decimals(["1.50", 1.5, 2], tuple[Decimal, float, Decimal], "not JSON") == ["1.50", 1.5, 2]


def test_many_numbers_are_replaced_in_steps():
    holder = [[1.5] * (STEP_NUMBERS + 1)]
    steps = plan_of(list[Decimal]).steps(holder, json.dumps(holder[0]))
    assert [list(map(type, holder[0])).count(float) for _ in steps] == [1, 0]


def test_many_containers_are_searched_in_steps_even_if_their_decimals_are_text():
    holder = [[["19.90"]] * (3 * STEP_CONTAINERS)]
    assert len(list(plan_of(list[list[Decimal]]).steps(holder, "not JSON"))) == 3


def test_a_deeper_request_needs_no_further_plan(monkeypatch):
    text = '{"price": 1.50, "children": []}'
    read(Tree, text := text.replace("[]", f"[{text}]"))
    monkeypatch.delattr("raftkit_core.replicated.encoding.decimals.DecimalPlan.place_of")
    assert repr(read(Tree, text.replace("[]", f"[{text}]"))).count("Decimal('1.50')") == 4
