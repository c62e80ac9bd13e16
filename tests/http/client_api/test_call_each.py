"""``raftkit call --each`` checks all rows, and then loads each of them once."""

import asyncio
import json
from dataclasses import dataclass

import pytest
from click.testing import CliRunner
from library_nodes import cluster

from raftkit_cli.main import cli
from raftkit_cli.remote import row_loader
from raftkit_core import Replicated, command, query
from raftkit_core.errors import OutcomeUnknown
from raftkit_http.client.base import HttpClusterClient
from raftkit_http.routes import methods

pytestmark = [pytest.mark.real_io, pytest.mark.slow]


@dataclass
class Guest:
    number: int
    name: str = ""
    tags: tuple[tuple[int, ...], ...] = ()


class Guests(Replicated, run_on="leader"):
    loaded: list[tuple[int, str]]

    @command
    def load(self, rows: list[Guest], suffix: str = "") -> None:
        for row in rows:
            if row.name == "nobody":
                raise ValueError("a guest needs a name")
            self.loaded.append((row.number, row.name + suffix))

    @command
    def load_with_report(self, rows: list[Guest] | None = None) -> str:
        self.loaded += [(row.number, row.name) for row in rows]
        return "x" * 2**20  # more than a session remembers

    @command
    def add(self, row: Guest) -> None:
        self.loaded.append((row.number, row.name))

    @query
    def all(self) -> list[tuple[int, str]]:
        return self.loaded


def lines(count, **fields):
    return [json.dumps({"number": number, **fields}, ensure_ascii=False) for number in range(count)]


async def call(nodes, words, rows, encoding="utf-8", newline="\n"):
    arguments = ["-e", ",".join(nodes.urls.values()), "call", *words.split()]
    done = await asyncio.to_thread(CliRunner().invoke, cli, arguments, input=newline.join(rows).encode(encoding))
    return done.exit_code, " ".join(done.output.split())


async def loaded(nodes):
    return await Guests(next(iter(nodes.rafts.values()))).all()


@pytest.mark.thorough
async def test_rows_arrive_in_order_in_batches_that_fit_or_one_by_one(tmp_path):
    async with cluster(tmp_path, machine=Guests) as nodes:
        rows = lines(600, name="Zoë", tags=[[]] * 50)  # 79 of them exceed max_request_objects
        assert await call(nodes, "load suffix=! --each rows -q", rows, "utf-16", "\r\n") == (0, "rows loaded: 600")
        assert (await nodes.rafts["n1"].status()).applied < 100
        assert await call(nodes, "add --each row -q", lines(2), "utf-8-sig", "\n\n") == (0, "rows loaded: 2")
        assert await loaded(nodes) == [*((number, "Zoë!") for number in range(600)), (0, ""), (1, "")]


@pytest.mark.thorough
async def test_a_bad_line_is_named_before_anything_is_written(tmp_path):
    async with cluster(tmp_path, machine=Guests) as nodes:
        for bad in ['{"number": "x"}', '{"number": 1, "nmae": ""}', '{"number": 1', "[]", r'"\ud800"', "[" * 9999]:
            status, output = await call(nodes, "load --each rows", ["", *lines(40), bad, *lines(9)])
            assert status not in (0, 1), output
            assert "line 42: " in output
            assert "nothing was written" in output
        assert "would become 1.1234567890123457" in (await call(nodes, "load --each rows", ["1.123456789012345678"]))[1]
        for other in ['[{"number": 1}]'], ['[{"number": 1},', '{"number": 2}]'], ["number", "1"]:
            assert "with --format json, or CSV with --format csv" in (await call(nodes, "load --each rows", other))[1]
        assert "row 2: " in (await call(nodes, "load --each rows --format json", ['[{"number": 1}, {}]']))[1]
        for words in ["all --each rows", "load --each row", "load rows=[] --each rows", "--each rows"]:
            assert (await call(nodes, words, lines(1)))[0] == 2
        for words in ["load --each rows.jsonl", "load --each rows rows.jsonl"]:
            assert "< FILE" in (await call(nodes, words, []))[1]
        assert await loaded(nodes) == []


@pytest.mark.thorough
async def test_single_rows_are_checked_concurrently_and_the_first_bad_one_is_named(tmp_path, monkeypatch):
    async def counted(*given):
        running.append(None)
        counts.append(len(running))
        try:
            await check(*given)
        finally:
            running.pop()

    running, counts, check = [], [], HttpClusterClient.check_command
    monkeypatch.setattr(HttpClusterClient, "check_command", counted)
    monkeypatch.setattr(row_loader, "BATCH_SECONDS", 60)
    async with cluster(tmp_path, machine=Guests) as nodes:
        _, output = await call(nodes, "add --each row", [*lines(70), "{}", *lines(3), "{}", *lines(40)])
        assert ("line 71: " in output, "nothing was written" in output) == (True, True)
        assert (max(counts), await loaded(nodes)) == (row_loader.CHECKS_AT_ONCE, [])


@pytest.mark.thorough
async def test_files_as_people_save_them_are_read_exactly_or_refused(tmp_path):
    async with cluster(tmp_path, machine=Guests) as nodes:
        rows = lines(2, name=(name := "Zoe\u0308\u00a0\u2028\x85\0\n"))
        for newline in "\r", "\r\n  \n":
            await call(nodes, "load --each rows", rows, newline=newline)
        for wrong in ["```json", *rows], ["// guests", *rows], ["[", ",".join(rows), "]"], [f"{rows[0]},", rows[1]]:
            assert "line 1: it is not valid JSON" in (await call(nodes, "load --each rows", wrong))[1]
        assert "line 1 is not UTF-8" in (await call(nodes, "load --each rows", lines(1, name="Zoë"), "cp1252"))[1]
        assert "no rows from line 1 on" in (await call(nodes, "load --each rows", []))[1]
        assert "no rows from line 3 on" in (await call(nodes, "load --each rows --from-line 3", rows))[1]
        assert await loaded(nodes) == [(0, name), (1, name)] * 2


async def test_a_forgotten_result_names_both_lines_at_which_to_go_on(tmp_path, monkeypatch):
    propose = methods.propose

    async def failing(*arguments):
        await propose(*arguments)
        raise OutcomeUnknown("the response is lost")

    monkeypatch.setattr(methods, "propose", failing)
    async with cluster(tmp_path, machine=Guests) as nodes:
        _, output = await call(nodes, "load_with_report --each rows --from-line 3", lines(9))
        assert "RESULT_FORGOTTEN" in output
        assert await loaded(nodes) == [(2, "")]
        assert "if the data has line 3 too, go on with --from-line 4, else with 3" in output


@pytest.mark.thorough
async def test_a_refused_row_ends_the_load_at_its_line(tmp_path):
    async with cluster(tmp_path, machine=Guests) as nodes:
        rows = lines(50)
        status, output = await call(nodes, "load --each rows", [*rows[:20], *lines(1, name="nobody"), *rows[21:]])
        assert (status, len(await loaded(nodes))) == (8, 20)
        assert "line 21: ValueError: a guest needs a name" in output
        assert "--from-line 21" in output
        await call(nodes, "load --each rows --from-line 21", rows)
        assert await loaded(nodes) == [(number, "") for number in range(50)]


@pytest.mark.thorough
async def test_a_batch_whose_response_is_lost_with_the_leader_is_loaded_once(tmp_path, monkeypatch):
    propose, stopping = methods.propose, []

    async def losing(request, command, once):
        written = await propose(request, command, once)
        if once.serial == 4 and not stopping:
            (leader,) = nodes.rafts.keys() - nodes.followers
            stopping.append(asyncio.ensure_future(nodes.stop(leader)))
            raise OutcomeUnknown("the leader is gone")
        return written

    monkeypatch.setattr(methods, "propose", losing)
    async with cluster(tmp_path, 3, machine=Guests) as nodes:
        assert await call(nodes, "load --each rows -q", lines(500)) == (0, "rows loaded: 500")
        await stopping[0]
        assert await loaded(nodes) == [(number, "") for number in range(500)]
