"""``raftkit state`` against a real node and its backups, and the blocking ways to the same data."""

import asyncio
import gc
import json
import signal
from decimal import Decimal
from functools import partial

import pytest
from office import Booking, Office, apply

from raftkit_cli.invocation import output
from raftkit_core import Config, Node, Replicated, open_raft, read_backup
from raftkit_core.errors import ConfigError
from raftkit_core.recipes import ExpiringDict, WorkQueue
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.testing.ports import free_urls
from raftkit_http import SyncClient

pytestmark = pytest.mark.slow

TEXT = "a\x1b[31m\x9b2J\u202e\nb"


@pytest.fixture
def url(serving):
    with serving(Office) as url:
        yield url


@pytest.fixture
def run(raftkit, url):
    run = partial(raftkit, "--timeout", "30s", endpoint=url)
    assert run("call", "book", f"guest={TEXT}", "count=2").exit_code == 0
    return run


def lines(result):
    assert result.exit_code == 0, (result.stderr, result.exception)
    return [json.loads(line) for line in result.stdout.split("\n")[:-1]]


@pytest.mark.thorough
def test_a_record_is_put_back_from_a_backup(run, tmp_path):
    file = str(tmp_path / "saved")
    run("snapshot", "save", file)
    *rows, end = lines(run("state", "export"))
    assert run("state", "delete", "bookings", "1").exit_code == 2
    assert run("state", "set", "bookings", "1", "price", "0", "--dry-run").stdout.startswith('old: "2.50"\nnew: "0"\n')
    assert run("state", "delete", "bookings", "2", "--yes").exit_code == 0
    assert "has no value" in run("state", "get", "bookings", "2").stderr
    old = run("state", "get", "bookings", "2", "--from", file).stdout
    assert json.loads(old) == {"guest": TEXT, "price": "2.50", "at": "2030-01-02T00:00:00Z", "code": "/w=="}
    assert run("state", "set", "bookings", "2", "--from", file, "--yes").exit_code == 0
    assert lines(run("state", "export"))[:-1] == rows == lines(run("state", "export", "--from", file))[:-1]
    deleted, _ = lines(run("state", "changes", "--after", end["cursor"], "--no-follow"))
    assert (deleted["method"], deleted["changes"]) == ("<correction>", [{"op": "delete", "path": ["bookings", 2]}])


@pytest.mark.thorough
def test_a_cluster_and_its_backup_show_the_same(run, tmp_path):
    file = tmp_path / "saved"
    for _ in range(10):
        run("call", "book", "guest=ann", "count=100")
    run("snapshot", "save", str(file))
    for source in (), ("--from", str(file)):
        (listing,) = lines(run("state", *source, "--json"))
        assert listing["data"]["attributes"].items() >= {"bookings": 1002, "latest": 0, "total": None}.items()
        assert len(lines(run("state", "get", "bookings", *source))[0]) == 1002
        assert lines(run("state", "get", "bookings", "3", "guest", *source)) == ["ann"]
        for verb in "get", "export":
            assert "it has bookings, stock" in run("state", verb, "books", *source).stderr

    async def report():
        office = await read_backup(file, Office)
        assert (office.bookings[3], await office.revenue()) == (Booking(guest="ann"), Decimal(2505))
        with pytest.raises(ConfigError):
            await office.book("bob")

    thresholds = gc.get_threshold()
    asyncio.run(report())
    assert gc.get_threshold() == thresholds
    file.write_bytes(file.read_bytes()[:-50])
    damaged = run("state", "export", "--from", str(file))
    assert (damaged.stdout, "STORAGE_CORRUPT" in damaged.stderr) == ("", True)


@pytest.mark.thorough
def test_a_backup_finds_keys_as_the_cluster_does(run, tmp_path):
    paths = ("pairs", '[1, "a"]'), ("stock", "1.50"), ("stock", "1.5")
    for value, path in enumerate(paths):
        run("state", "set", *path, str(value), "--yes")
    run("snapshot", "save", file := str(tmp_path / "saved"))
    for source in (), ("--from", file):
        assert [lines(run("state", "get", *path, *source)) for path in paths] == [[0], [1], [2]]
        for wrong in ("A1",), ("1", "prize"):
            assert "state export bookings" in " ".join(run("state", "get", "bookings", *wrong, *source).stderr.split())
    (export := tmp_path / "export").write_bytes(run("state", "export").stdout_bytes)
    assert "this is JSON" in " ".join(run("state", "--from", str(export)).stderr.split())


def test_an_interrupted_reader_of_a_file_reports_no_damage(raftkit, monkeypatch):
    monkeypatch.setattr("raftkit_core.offline.reading.inspect", lambda _: signal.default_int_handler(2, None))
    ended = raftkit("state", "export", "--from", "saved")
    assert (ended.exit_code, "nothing was changed" in ended.stderr) == (130, True)


@pytest.mark.thorough
def test_users_text_stays_text_in_a_terminal(run, monkeypatch):
    monkeypatch.setattr(output, "is_terminal", lambda _: True)
    for words in "get bookings 1", "export", "changes --no-follow", "delete bookings 1 --dry-run", f"get stock {TEXT}":
        shown = run("state", *words.split(" "), "--color", "never").output
        assert "2J" in shown
        assert shown.replace("\n", "").isprintable()


class Handwritten(SimpleStateMachine):
    name, command_type, state_type = "handwritten/1", int, str

    def apply(self, command): ...

    def get_state(self):
        return "some state"

    def set_state(self, state): ...


@pytest.mark.parametrize("machine", ["kv", Handwritten])
@pytest.mark.thorough(unless="^kv$")
def test_other_machines_are_no_class(raftkit, serving, machine, tmp_path):
    with serving(machine) as url:
        raftkit("--timeout", "30s", "snapshot", "save", file := str(tmp_path / "saved"), endpoint=url)
        for words in (), ("--from", file), ("get", "a"), ("export",), ("changes",), ("set", "a", "1"):
            assert "not a replicated class" in raftkit("--timeout", "30s", "state", *words, endpoint=url).stderr


@pytest.mark.thorough
def test_blocking_readers_and_a_nodes_backup_have_the_same_changes(raftkit, tmp_path):
    (url,) = free_urls(1)
    folder, file = tmp_path / "n1", str(tmp_path / "n1.backup")
    options = {"data_dir": folder, "state_machine": Office, "config": Config(history_bytes=10**6)}
    with open_raft("n1", storage="segments:log", network=url, **options) as raft:
        raft.initialize({"n1": Node(url)})
        with SyncClient([url], timeout=30) as client:
            for reader in raft, client:
                export = list(reader.export(Office))
                raftkit("--timeout", "30s", "call", "book", "guest=ann", endpoint=url)
                (event,) = reader.changes(Office, after=export[-1].cursor, follow=False)
                assert apply({}, [*export, event]) == apply({}, reader.export(Office))
        live = lines(raftkit("state", "changes", "--no-follow", endpoint=url))
    saved = raftkit("storage", "backup", file, "--id", "n1", "--data-dir", str(folder), "--storage", "segments:log")
    assert saved.exit_code == 0, saved.stderr
    assert lines(raftkit("state", "changes", "--from", file)) == live
    assert lines(raftkit("state", "changes", "--from", file, "--after", live[0]["cursor"])) == [live[1]]


@pytest.mark.thorough
def test_a_backup_of_another_cluster_is_named_before_the_question(run, raftkit, serving):
    own = json.loads(run("snapshot", "save", "own", "--json").stdout)["data"]["cluster_id"]
    assert "another cluster" not in run("state", "set", "bookings", "1", "--from", "own").stderr
    with serving(Office) as other:
        words = "--timeout", "30s", "state", "set", "bookings", "1", "--from", "own"
        asked = raftkit.json(*words, endpoint=other, code=2)["error"]["message"]
        assert f"from a backup of another cluster, {own}" in asked
        assert own in raftkit(*words, "--dry-run", endpoint=other).stderr
        assert raftkit.json(*words, "--yes", endpoint=other)["data"]["other_cluster"] == own


class Depot(Replicated, name="depot/1", run_on="leader"):
    total: int
    jobs: WorkQueue[str]
    seen: ExpiringDict[str, int]


@pytest.mark.thorough
def test_a_part_is_one_row_unless_all_attributes_are_asked_for(raftkit, serving, tmp_path):
    with serving(Depot) as url:
        run = partial(raftkit, "--timeout", "30s", endpoint=url)
        for item in "ab":
            assert run("call", "jobs.put", f"item={item}").exit_code == 0
        run("snapshot", "save", str(tmp_path / "saved"))
        rows = [" ".join(line.split()) for line in run("state").stdout.splitlines()]
        assert rows == ["ATTRIBUTE ITEMS", "total = 0", "jobs 2 ready, 0 delayed, 0 running, 0 dead", "seen 0"]
        rows = [line.split() for line in run("state", "--from", str(tmp_path / "saved")).stdout.splitlines()]
        assert rows == [["ATTRIBUTE", "ITEMS"], ["total", "-"], ["jobs.*", "2"], ["seen.*", "0"]]
        assert "jobs._ready_count" in run("state", "-v").stdout
        assert lines(run("state", "--json"))[0]["data"]["attributes"]["jobs._jobs"] == 2
