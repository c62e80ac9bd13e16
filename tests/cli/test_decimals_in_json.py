"""A JSON number keeps its digits in a Decimal, on each way into a class. Floats and Any stay as they are."""

import json
from dataclasses import dataclass
from decimal import Decimal
from typing import Any
from urllib.parse import quote
from urllib.request import Request, urlopen

import pytest
from pydantic import BaseModel

from raftkit_core import Replicated, command, query

pytestmark = pytest.mark.slow


@dataclass
class Line:
    price: Decimal | None
    weight: float
    note: Any


class Model(BaseModel):
    price: Decimal


class Wallet(Replicated, name="wallet/1", run_on="leader"):
    prices: dict[str, Decimal]

    @command
    def put(self, plain: Decimal, lines: list[Line], model: Model) -> str:
        return repr([plain, lines, model])

    @command
    def other(self, plain: float) -> None:
        pass

    @query
    def ask(self, plain: Decimal, lines: list[Line], model: Model) -> str:
        return repr([plain, lines, model])


@pytest.mark.parametrize("number", ["25.10", "1.234567890123456789"])
def test_no_digit_is_lost(raftkit, serving, number):
    texts = {"plain": "N", "lines": '[{"price": N, "weight": N, "note": N}]', "model": '{"price": N}'}
    texts = {name: text.replace("N", number) for name, text in texts.items()}
    fields = ",".join(f'"{name}": {text}' for name, text in texts.items())
    wanted = repr([Decimal(number), [Line(Decimal(number), float(number), float(number))], Model(price=number)])
    asked = f'{{"type": "ask", {fields}}}'
    with serving(Wallet) as url:
        for path, body in {
            "commands/put": fields,
            "queries/ask": fields,
            "write": f'"command": {{"type": "put", {fields}}}',
            "read": f'"query": {asked}',
        }.items():
            request = Request(f"{url}/v1/{path}", f"{{{body}}}".encode(), {"Content-Type": "application/json"})
            with urlopen(request, timeout=20) as response:
                assert json.load(response)["data"]["result"] == wanted, path
        with urlopen(f"{url}/v1/watch?query={quote(asked)}", timeout=20) as stream:
            assert wanted.encode() in next(line for line in stream if b'"result"' in line)
        raftkit.json("state", "set", "prices", "a", "2.50", "--yes", endpoint=url)
        assert json.loads(raftkit("state", "get", "prices", "a", endpoint=url).stdout) == "2.50"
        for sign in "=", ":=":
            words = map(sign.join, texts.items())
            assert raftkit.json("call", "put", *words, endpoint=url)["data"]["result"] == wanted
