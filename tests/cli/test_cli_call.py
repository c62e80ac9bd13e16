"""``raftkit call`` against a real node, which the command line knows only through HTTP."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial

import pytest
from catalogue import Catalogue

from raftkit_core import Replicated, command, query
from raftkit_core.recipes import WorkQueue


@pytest.fixture(scope="module")
def url(serving) -> Iterator[str]:
    with serving(Catalogue) as url:
        yield url


@pytest.fixture
def call(raftkit, url):
    return partial(raftkit, "--timeout", "30s", "call", endpoint=url)


@pytest.mark.slow
@pytest.mark.thorough
def test_a_command_changes_what_a_query_reads(call) -> None:
    assert call("add", "item=bolt", "count=3").stdout == "3\n"
    assert call("add", "item=bolt").stdout == "4\n"
    assert call("count", "item=bolt", "--consistency", "stale").stdout == "4\n"
    data = json.loads(call("count", "item=bolt", "--json").stdout)["data"]
    assert data == {"machine": "Catalogue/1", "method": "count", "result": 4}
    assert call("drop", "item=bolt").stdout == "ok\n"
    refused = call("drop", "item=bolt")
    assert (refused.exit_code, refused.stderr.splitlines()[0]) == (8, "Error: KeyError: bolt")


@pytest.mark.slow
def test_the_methods_of_a_part_have_dotted_names_and_its_item_type(call) -> None:
    listed = call().stdout
    assert "  jobs.put(item: Job, priority: int = 0, delay: float = 0, max_attempts: int = 5) -> int" in listed
    assert '  Job = {"url": string, "body"?: base64, "tries"?: integer}' in listed
    assert "did you mean jobs.put?" in call("put").stderr
    assert call("jobs.put", 'item={"url": "/a", "body": "/w=="}', "priority=2").exit_code == 0
    taken = json.loads(call("jobs.try_take").stdout)
    assert taken["item"] == {"url": "/a", "body": "/w==", "tries": 0}
    assert call("jobs.ack", f"receipt={taken['receipt']}").stdout == "true\n"


@pytest.mark.slow
def test_without_a_method_all_public_methods_and_their_types_are_listed(call) -> None:
    lines = call().stdout.splitlines()
    assert lines[:6] == [
        "Catalogue/1",
        "",
        "Commands:",
        "  add(item: str, count: int = 1) -> int",
        "      Add to the stock of an item.",
        "  drop(item: str) -> None",
    ]
    assert lines[lines.index("Queries:") + 1] == "  count(item: str) -> int"
    assert '  Node = {"url": string, "tries"?: integer, "children"?: [Node, ...]}' in lines
    assert not any("_tidy" in line for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("word", "seen"),
    [
        ("text=007", "'007'"),
        ("text=", "''"),
        ("text=[a=b", "'[a=b'"),
        ("text=redis://ann:secret@host", "'redis://ann:secret@host'"),
        ("note=null", "'null'"),
        ("note:=null", "None"),
        ("number=null", "None"),
        ("number=-3", "-3"),
        ("ratio=3", "3.0"),
        ("ratio=1e-3", "0.001"),
        ("flag=True", "True"),
        ("either=3", "3"),
        ("either=3.5", "'3.5'"),
        ('either:="3"', "'3'"),
        ('anything={"a": [1]}', "{'a': [1]}"),
        ("anything=bolt", "'bolt'"),
        ("data=ä\udcff", r"b'\xc3\xa4\xff'"),
        ("colour=blue", "<Colour.BLUE: 'blue'>"),
        ("level=2", "2"),
        ("level=3", "'3'"),
        ("when=2030-01-02T03:04:05", "datetime.datetime(2030, 1, 2, 3, 4, 5)"),
        ("when=null", "None"),
        ("delay=2m", "datetime.timedelta(seconds=120)"),
        ("delay=P1D", "datetime.timedelta(days=1)"),
        ("price=0.10", "Decimal('0.10')"),
        ('tags=["a"]', "frozenset({'a'})"),
        ('by_id={"1": "/w=="}', r"{1: b'\xff'}"),
        ('node={"url": "/"}', "Node(url='/', tries=0, children=[])"),
        ('recent=[{"url": "/"}]', "deque([Node(url='/', tries=0, children=[])])"),
        ('votes={"1": 2}', "Counter({1: 2})"),
        ("path=1", "PosixPath('1')"),
        ("type=a", "'a'"),
    ],
)
@pytest.mark.thorough(keep_one_in=4)
def test_an_argument_gets_its_declared_type(call, word: str, seen: str) -> None:
    result = call("seen", word, f"name={word.partition('=')[0].rstrip(':')}")
    assert (result.stderr, result.stdout) == ("", f"{seen}\n")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["add", "bolt"], "the argument 'bolt' has no name"),
        (["add", "count=3"], "add() needs item"),
        (["add", "item=a", "cuont=3"], "add() has no parameter 'cuont'"),
        (["add", "item=a", "item=b"], "item is given twice"),
        (["add", "item=\udcff"], r"item must be str, not '\udcff': it is not UTF-8"),
        (["add", "item=a", "count=three"], "count must be int, not 'three'"),
        (["add", "item=a", "count=1.5"], "count must be int, not '1.5'"),
        (["add", "item=a", "count=true"], "count must be int, not 'true'"),
        (["add", "item=a", "count=0"], "add(): count must be int: Expected `int` >= 1"),
        (["jobs.put", 'item={"url": "", "tries": -1}'], "jobs.put(): item must be Job: Job.tries: Input should be"),
        (["jobs.put", 'item={"url": "", "trys": 1}'], "jobs.put(): item must be Job: it has no field 'trys'"),
        (["seen", "flag=1"], "flag must be bool, not '1': write true or false"),
        (["seen", "ratio=nan"], "ratio must be float, not 'nan'"),
        (["seen", "colour=green"], "colour must be Colour, not 'green': choose one of blue, red"),
        (["seen", "tags=a,b"], "tags must be frozenset[str], not 'a,b': write it as JSON, '[…]'"),
        (["seen", "tags=[a]"], "tags must be frozenset[str], not '[a]': it is not valid JSON"),
        (["seen", "name=text", "when=noon"], "seen(): when must be datetime | None: Invalid RFC3339"),
        (
            ["seen", "name=text", 'node={"url": "", "trys": 1}'],
            "seen(): node must be Node | None: it has no field 'trys'",
        ),
        (["seen", "name=text", 'node={"url": "", "tries": -1}'], "seen(): node must be Node | None: AssertionError"),
    ],
)
@pytest.mark.slow
def test_a_wrong_argument_is_named(call, words: list[str], message: str) -> None:
    result = call(*words)
    assert result.exit_code == 2
    assert result.stderr.startswith(f"Error: {message}")


def test_a_result_that_json_cannot_hold_is_shown_as_text(call) -> None:
    assert json.loads(call("odd", "--json").stdout)["data"]["result"] == {"[1, 2]": ["NaN", "/w=="]}


@pytest.mark.slow
@pytest.mark.thorough
def test_a_call_for_another_machine_names_both(call, raftkit, serving) -> None:
    assert "Catalogue/1, which has no method 'ad'\nTry:   did you mean add?" in call("ad").stderr
    assert "the cluster runs Catalogue/1, not Shop/1" in call("add", "item=a", "--machine", "Shop/1").stderr
    assert call("count", "item=a", "--machine", "Catalogue").stdout == "0\n"
    with serving("kv") as url:
        refused = raftkit("call", "add", "item=a", endpoint=url)
        assert refused.exit_code == 3
        assert "the cluster runs kv/1, which has no method 'add'" in refused.stderr
        assert "kv/1, which is not a replicated class" in raftkit("call", endpoint=url).stdout


class Mailer(Replicated, name="mailer/1", run_on="leader"):
    outbox: WorkQueue[str]

    @command
    def send(
        self, to: str | None = None, is_urgent: bool = False, copies: tuple[str | None, ...] = ("a", None)
    ) -> None:
        """Queue a mail, e.g. ``Hello``, in 1.5 s. Nobody waits
        for it."""

    @query
    def sent(self) -> int:
        return 0


@pytest.mark.slow
@pytest.mark.thorough
def test_the_own_methods_come_first_with_one_sentence_and_defaults_as_in_python(raftkit, serving) -> None:
    with serving(Mailer) as url:
        lines = raftkit("--timeout", "30s", "call", endpoint=url).stdout.splitlines()
    assert lines[2:10] == [
        "Commands:",
        '  send(to: str | None = None, is_urgent: bool = False, copies: tuple[str | None, ...] = ["a", None]) -> None',
        "      Queue a mail, e.g. Hello, in 1.5 s.",
        "",
        "Queries:",
        "  sent() -> int",
        "",
        "Commands of outbox:",
    ]
    titles = [line for line in lines[10:] if line.startswith(("Commands", "Queries"))]
    assert titles == ["Queries of outbox:"]
