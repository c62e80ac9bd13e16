"""Leases, ranges, conditions, export and import from the command line, against a real node."""

import base64
import io
import json
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkit_cli.invocation import output
from raftkit_cli.invocation.failures import CliError
from raftkit_cli.remote import key_files, key_ranges, key_transfer
from raftkit_core import Config, errors
from raftkit_core.types.keys import MAX_KEYS_AT_ONCE
from raftkit_core.types.kv import Delete, Put
from raftkit_http.client import pipeline

pytestmark = pytest.mark.slow

ETCD = Path(__file__).with_name("etcdctl-get.json").read_text()
"""Written by ``etcdctl get --prefix app/ -w json`` of etcd 3.4. The key app/leader has a lease."""
LINES = '{"key": "a", "value": "grüß"}\n{"key": "b", "value_b64": "/w=="}\n'


@pytest.fixture(scope="module")
def url(serving) -> Iterator[str]:
    with serving(config=Config(max_entry_bytes=64 * 1024)) as url:
        yield url


@pytest.fixture
def run(raftkit, url):
    """Runs a command line against the node, which has no keys at first."""
    run = partial(raftkit, "--timeout", "30s", endpoint=url)
    assert run("kv", "delete", "--prefix", "", "--yes").exit_code == 0
    return run


def stored(run) -> dict[str, bytes]:
    items = json.loads(run("kv", "list", "--json").stdout)["data"]["items"]
    return {
        item["key"]: item["value"].encode() if "value" in item else base64.b64decode(item["value_b64"])
        for item in items
    }


def details(run, key: str) -> dict:
    return json.loads(run("kv", "get", key, "--details", "--json").stdout)["data"]


def fill(run, *keys: str) -> None:
    lines = "".join(f'{{"key": "{key}", "value": "v"}}\n' for key in keys)
    assert run("kv", "import", "-", stdin=lines).exit_code == 0


@pytest.mark.thorough
def test_keys_of_a_lease_end_with_it(run) -> None:
    lease = run("lease", "grant", "1h").stdout.strip()
    run("kv", "put", "web/1", "up", "--lease", lease)
    run("kv", "put", "web/1", "still up", "--lease", lease)
    found = details(run, "web/1")
    assert (found["lease"], found["version"], found["create_revision"]) == (int(lease), 2, found["revision"] - 1)
    assert run("lease", "keep-alive", lease, "--once").exit_code == 0
    assert run("lease", "show", lease).stdout.splitlines()[1:] == ["web/1"]
    assert run("lease", "list").stdout.splitlines()[-1].split()[:4] == [lease, "60", "min", "1"]
    assert run("lease", "revoke", lease).stdout.endswith("keys deleted: 1\n")
    assert stored(run) == {}
    for words in (("lease", "show"), ("lease", "keep-alive"), ("lease", "revoke"), ("kv", "put", "k", "v", "--lease")):
        assert run(*words, lease).exit_code == 3


def test_ranges_are_listed_counted_and_deleted(run) -> None:
    fill(run, "a", "b/1", "b/2", "b/3", "c")
    assert run("kv", "list", "b/", "--count").stdout == "3\n"
    assert run("kv", "list", "--count", "--after", "b/2").stdout == "2\n"
    assert run("kv", "list", "b/", "--start", "b/2", "--end", "z", "--keys-only").stdout.split() == ["b/2", "b/3"]
    assert run("kv", "delete", "--prefix", "b/", "--dry-run").stdout == "would delete 3 keys\n"
    assert run("kv", "delete", "--start", "b/3", "--end", "c").stdout.endswith(", 1 key deleted\n")
    assert run("kv", "delete", "b/", "--prefix").stdout.endswith(", 2 keys deleted\n")
    for words in (["--prefix", ""], ["--prefix"], ["--start", ""], [], ["a", "--end", "z"]):
        assert run("kv", "delete", *words).exit_code == 2
    assert list(stored(run)) == ["a", "c"]


@pytest.mark.thorough
def test_a_pipe_gets_each_key_unchanged_or_none(run) -> None:
    run("kv", "put", "a\x1b[31m", "v")
    assert run("kv", "list", "--keys-only").stdout == "a\x1b[31m\n"
    lease = run("lease", "grant", "1h").stdout.strip()
    run("kv", "put", "b\nother", "v", "--lease", lease)
    refused = run("kv", "list", "--keys-only")
    assert (refused.exit_code, refused.stdout, "--null" in refused.stderr) == (2, "", True)
    assert run("kv", "list", "-0").stdout == "a\x1b[31m\0b\nother\0"
    assert run("lease", "show", lease).stdout.splitlines()[1:] == ["b\\nother"]
    run("lease", "revoke", lease)
    fill(run, "c\\u0000d")
    refused = run("kv", "list", "--null")
    assert (refused.exit_code, refused.stdout, "--json" in refused.stderr) == (2, "", True)


@pytest.mark.thorough
def test_too_many_keys_for_one_step_are_deleted_in_batches(run) -> None:
    count = MAX_KEYS_AT_ONCE + 1
    fill(run, "other", *(f"k/{number:05}" for number in range(count)))
    assert len(run("kv", "export", "k/").stdout.splitlines()) == count
    assert run("kv", "delete", "--prefix", "k/", "--atomic").exit_code == 8
    done = run("kv", "delete", "--prefix", "k/")
    assert done.stdout.endswith(f", {count} keys deleted in 2 batches\n")
    assert f"{count} keys are too many or too large for one atomic step" in done.stderr
    assert list(stored(run)) == ["other"]


def test_a_transaction_runs_one_of_its_branches(run) -> None:
    claim = ("kv", "transaction", "--if", "owner version == 0")
    assert run(*claim, "put owner ann", "put job/1 new").stdout.startswith("ok  revision")
    assert run(*claim, "put owner bob").exit_code == 3
    data = json.loads(run(*claim, "put owner bob", "--else", "get owner", "--json").stdout)["data"]
    assert (data["succeeded"], data["results"][0]["items"][0]["value"]) == (False, "ann")
    assert run("kv", "transaction", "--if", "job/ --prefix value = new", "delete --prefix job/").exit_code == 0
    for condition in ("owner", "owner age == 1", "owner version >= 1", "owner version == one"):
        assert run("kv", "transaction", "--if", condition, "delete owner").stderr.startswith("Error: condition 1")
    assert run(*claim, "put owner bob --ttl 1s").exit_code == 2
    assert stored(run) == {"owner": b"ann"}


def test_a_file_name_in_place_of_a_prefix_gets_a_hint(run):
    assert "--output keys.jsonl" in run("kv", "export", "keys.jsonl").stderr
    run("kv", "put", "keys.jsonl", "1")
    assert "--output" not in run("kv", "export", "keys.jsonl").stderr + run("kv", "export", "jobs/").stderr


def test_a_missing_temporary_folder_is_named(run, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", None)
    monkeypatch.setattr("tempfile._candidate_tempdir_list", lambda: ["missing"])
    assert "TMPDIR" in run("kv", "import", "-", stdin=b'{"key": "a", "value": "b"}').stderr


@pytest.mark.thorough
def test_an_export_is_imported_with_its_values_and_times_to_live(run) -> None:
    values = {"a\nb": b"", "binary": bytes(range(256)), "text": "\u2028\r\n\0🚀".encode()}
    for key, value in values.items():
        run("kv", "put", key, "-", stdin=value)
    run("kv", "put", "brief", "1", "--ttl", "1h")
    assert run("kv", "export", "-o", "keys.jsonl").stderr.endswith("4 keys exported\n")
    assert run("kv", "export", "-o", "keys.jsonl").exit_code == 8
    run("kv", "delete", "--prefix", "", "--yes")
    assert run("kv", "import", "keys.jsonl").stdout == "ok  4 keys imported\n"
    assert stored(run) == values | {"brief": b"1"}
    assert run("kv", "export").stdout_bytes == Path("keys.jsonl").read_bytes()
    assert run("kv", "export", "brief").stdout == '{"key":"brief","value":"1","ttl_ms":3600000}\n'


@pytest.mark.parametrize(
    "content",
    [
        LINES.rstrip().encode("utf-8-sig"),
        LINES.replace("\n", "\r\n").encode("utf-16"),
        ("\n \n" + LINES.replace("\n", "\n\n\ufeff")).encode(),
        ('{"key": "a", "value": "replaced below"}\n' + LINES).encode(),
    ],
)
@pytest.mark.thorough
def test_files_are_read_as_editors_save_them(run, content: bytes) -> None:
    assert run("kv", "import", "-", stdin=content).exit_code == 0
    assert stored(run) == {"a": "grüß".encode(), "b": b"\xff"}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b'{"key": "c", "value": "cut', "line 4 is not one JSON object"),
        (b'{"key": "c", "value": "\xff"}', "line 4 is not UTF-8 text"),
        (b'{"key": "c", "value": 1}', "line 4: Expected `str`, got `int` - at `$.value`"),
        (b'{"key": "c", "value": "", "ttl": 5}', "line 4: Object contains unknown field `ttl`"),
        (b'{"key": "c", "value": "", "lease": 5}', "line 4: the key 'c' has a lease of unknown length"),
        (b'{"key": "c"}', "line 4: the key 'c' has no value"),
        (b'{"key": "c", "value": "", "value_b64": ""}', "line 4 needs exactly one of value"),
        (b'{"key": "", "value": ""}', "line 4: the key has 0 bytes"),
        pytest.param(b'{"key": "c", "value": "%s"}' % (b"v" * 65536), "line 4: the cluster refuses", id="too large"),
    ],
)
@pytest.mark.thorough(keep_one_in=2)
def test_a_bad_line_is_named_before_anything_is_written(run, line: bytes, message: str) -> None:
    refused = run("kv", "import", "-", stdin=LINES.encode() + b"\r\n" + line)
    assert (refused.exit_code, stored(run)) == (2, {})
    assert message in refused.stderr


def test_an_increment_prints_the_sum(run) -> None:
    assert [run("kv", "increment", "n", *more).stdout for more in (["--ttl", "1h"], ["--by", "-3"])] == ["1\n", "-2\n"]
    assert run("kv", "export").stdout == '{"key":"n","value":"-2","ttl_ms":3600000}\n'


def test_an_export_cannot_control_a_terminal(run, monkeypatch) -> None:
    text = "é\x9b2J\x7f\u202e\U000e0001"
    run("kv", "put", text, text)
    assert text in run("kv", "export").stdout
    monkeypatch.setattr("raftkit_cli.remote.key_transfer.is_terminal", lambda file: True)
    shown = run("kv", "export").stdout
    assert (shown.rstrip().isprintable(), "é" in shown, json.loads(shown)) == (True, True, {"key": text, "value": text})


def test_the_output_of_a_failed_export_is_named_as_such(run) -> None:
    refused = run("kv", "import", "-", stdin=run("--json", "kv", "export").stdout)
    assert (refused.exit_code, "line 1 is an error message" in refused.stderr) == (2, True)


def test_an_import_splits_what_the_cluster_does_not_take_at_once(run) -> None:
    lines = "".join(f'{{"key": "{number}", "value": "{"v" * 30_000}"}}\n' for number in range(5))
    assert run("kv", "import", "-", stdin=lines).exit_code == 0
    assert len(stored(run)) == 5


def test_the_output_of_etcdctl_is_imported(run) -> None:
    assert "key number 4: the key 'app/leader' has a lease" in run("kv", "import", "-", stdin=ETCD).stderr
    for broken in (ETCD[:-3], ETCD[:300], ETCD.replace('"count":4', '"more":true,"count":9')):
        assert run("kv", "import", "-", "--skip-leased", stdin=broken).exit_code == 2
    assert stored(run) == {}
    assert run("kv", "import", "-", "--skip-leased", stdin=ETCD).stdout == "ok  3 keys imported, 1 skipped\n"
    assert stored(run) == {"app/binary": b"\xff\0\n", "app/empty": b"", "app/greeting": "grüß dich".encode()}
    run("kv", "import", "-", "--lease-ttl", "1h", stdin=ETCD)
    assert run("kv", "export", "app/leader").stdout == '{"key":"app/leader","value":"ann","ttl_ms":3600000}\n'


@pytest.mark.thorough
def test_a_list_without_values_is_imported_only_on_request(run) -> None:
    def etcd_list(**fields: str) -> str:
        return json.dumps({"header": {}, "kvs": [{"key": "YQ==", "mod_revision": 2, **fields}], "count": 1})

    fill(run, "a")
    listed = run("kv", "list", "--keys-only", "--json").stdout
    item = json.dumps(json.loads(listed)["data"]["items"][0])
    for content in (etcd_list(), etcd_list(value="dg==") + etcd_list(), listed, item):
        for flags in ((), ("--dry-run",), ("--yes",)):
            refused = run("kv", "import", "-", *flags, stdin=content)
            assert (refused.exit_code, "--empty-values" in refused.stderr) == (2, True)
        assert stored(run) == {"a": b"v"}
        assert run("kv", "import", "-", "--empty-values", stdin=content).exit_code == 0
        assert stored(run) == {"a": b""}
        assert run("kv", "import", "-", stdin=run("kv", "export").stdout).exit_code == 0
        fill(run, "a")
    for content in (etcd_list(Value="dg=="), listed.rstrip()[:-1], listed * 2, run("kv", "list", "--json").stdout):
        assert run("kv", "import", "-", "--empty-values", stdin=content).exit_code == 2
    assert stored(run) == {"a": b"v"}


def test_keys_are_read_at_an_earlier_revision(run) -> None:
    fill(run, "a", "b")
    then = ("--revision", str(details(run, "a")["revision"]))
    run("kv", "transaction", "put a new", "delete b", "put c new", "put d new")
    assert run("kv", "list", "--keys-only", *then).stdout == "a\nb\n"
    assert run("kv", "list", "--count", *then).stdout == "2\n"
    assert run("kv", "get", "a", *then).stdout_bytes == b"v"
    future = run("kv", "list", "--revision", "1000000")
    assert (future.exit_code, "is in the future" in future.stderr) == (2, True)


@pytest.mark.parametrize("refusal", [None, errors.Compacted("too old"), errors.LevelTooLow("an older node")])
@pytest.mark.thorough
def test_an_export_is_of_one_revision_unless_it_is_stale(run, monkeypatch: pytest.MonkeyPatch, refusal) -> None:
    read_range = key_ranges.read_range

    async def read_and_change(client, query, consistency, revision=None):
        if revision is not None and refusal is not None:
            raise refusal
        result = await read_range(client, query, consistency, revision)
        if [record.key for record in result.records] == ["b"]:
            await client.kv_transaction([Delete("z"), Put("a", b"v")])
            await client.kv_put("renewed", b"2", ttl=7200)  # this ends the lease that the key had
        return result

    fill(run, "b", "z")
    run("kv", "put", "renewed", "1", "--ttl", "1h")
    monkeypatch.setattr(key_ranges, "read_range", read_and_change)
    monkeypatch.setattr(key_ranges, "MAX_KEYS_AT_ONCE", 1)
    done = run("kv", "export", *["--consistency=stale"] * (refusal is not None))
    lines = [json.loads(line) for line in done.stdout.splitlines()]
    assert [line["key"] for line in lines] == ["b", "renewed", *([] if refusal else ["z"])]
    assert lines[1] == {"key": "renewed", "value": "2", "ttl_ms": 7_200_000}
    assert ("not all of one moment" in done.stderr) == (refusal is not None)
    exact = run("kv", "list", "--revision", str(details(run, "a")["revision"]))
    assert (exact.exit_code == 0) == (refusal is None)
    for words in ["list"], ["export"], ["export", "--output", "keys.jsonl"]:
        fill(run, "z")
        done = run("kv", *words)
        if refusal is None:
            assert done.exit_code == 0
        else:
            assert (done.exit_code, done.stdout, Path("keys.jsonl").exists()) == (8, "", False)
            assert "--consistency stale" in " ".join(done.stderr.split())


def test_an_export_is_read_before_its_reader_gets_a_line(run, monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    read_range, written = key_ranges.read_range, []

    async def read_and_look(*arguments):
        written.append(sys.stdout.buffer.tell())
        return await read_range(*arguments)

    fill(run, "a", "b", "c")
    monkeypatch.setattr(key_ranges, "read_range", read_and_look)
    monkeypatch.setattr(key_ranges, "MAX_KEYS_AT_ONCE", 1)
    monkeypatch.setattr(key_transfer, "IN_MEMORY_BYTES", 1)
    assert (run("kv", "export").stdout.count("\n"), set(written)) == (3, {0})
    monkeypatch.setenv("TMPDIR", str(tmp_path / "absent"))
    assert "--output FILE" in " ".join(run("kv", "export").stderr.split())
    assert run("kv", "export", "--output", "keys.jsonl").exit_code == 0


def test_a_list_of_several_revisions_names_the_first(run, monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch from a later revision would miss changes of the keys on the first page."""
    read_range, revisions = key_ranges.read_range, []

    async def read_and_change(client, query, consistency, revision=None):
        if revision is not None:
            raise errors.Compacted("too old")
        result = await read_range(client, query, consistency)
        revisions.append(result.revision)
        await client.kv_put("a", b"changed")
        return result

    fill(run, "a", "b")
    monkeypatch.setattr(key_ranges, "read_range", read_and_change)
    monkeypatch.setattr(key_ranges, "MAX_KEYS_AT_ONCE", 1)
    listed = json.loads(run("kv", "list", "--json", "--consistency", "stale").stdout)["data"]
    assert listed["revision"] == revisions[0] < revisions[1]


@settings(max_examples=15)
@given(st.dictionaries(st.text(min_size=1), st.binary(), max_size=5), st.sampled_from([None, 2]), st.integers(20, 60))
@pytest.mark.thorough
def test_both_formats_are_read_whatever_the_chunks_are(keys: dict[str, bytes], indent: int | None, chunk: int) -> None:
    kvs = [
        {"key": base64.b64encode(k.encode()).decode(), "value": base64.b64encode(v).decode()} for k, v in keys.items()
    ]
    document = json.dumps({"header": {"revision": 12345}, "kvs": kvs, "count": len(kvs)}, indent=indent)
    lines = b"".join(key_files.line_of(key, value, 0) for key, value in keys.items()).decode()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_files, "CHUNK_CHARACTERS", chunk)
        for text in (document, lines):
            assert {item.key: item.value for item in key_files.read_items(io.StringIO(text), empty_values=True)} == keys


def test_keys_that_expire_are_imported_in_frames(run, monkeypatch) -> None:
    frames, encode = [], pipeline.encode_frame
    monkeypatch.setattr(pipeline, "encode_frame", lambda *given: frames.append(len(given[3])) or encode(*given))
    lines = "".join(f'{{"key": "k{each}", "value": "{each}", "ttl_ms": {600_000 + each}}}\n' for each in range(300))
    assert run("kv", "import", "-", stdin=lines).stdout == "ok  300 keys imported\n"
    assert (sum(frames), max(frames) > 16) == (301, True)  # with the check of the largest key
    assert sorted(map(json.loads, run("kv", "export").stdout.splitlines()), key=str) == sorted(
        map(json.loads, lines.splitlines()), key=str
    )


def test_the_client_of_a_plugin_is_not_asked_to_pipeline(raftkit) -> None:
    raftkit("kv", "import", "-", stdin='{"key": "a", "value": "b", "ttl_ms": 60000}')
    assert [sorted(each) for each in raftkit.cluster.options] == [["timeout"]]


def test_a_cluster_without_ranges_and_transactions_is_counted_exported_and_imported(raftkit) -> None:
    raftkit.cluster.refusals["kv_transaction"] = errors.LevelTooLow("this cluster has no transactions")
    assert raftkit("kv", "import", "-", stdin=LINES).exit_code == 0
    assert raftkit("kv", "list", "--count").stdout == "2\n"
    assert [*map(json.loads, raftkit("kv", "export").stdout.splitlines())] == [*map(json.loads, LINES.splitlines())]


@pytest.mark.parametrize(
    ("failure", "exit_code"),
    [(errors.NoSpace("the disk is full"), 8), (errors.Unreachable("no node answers", outcome="not_applied"), 6)],
)
def test_a_failure_leaves_no_export_and_tells_what_was_imported(raftkit, failure, exit_code: int) -> None:
    raftkit.cluster.refusals["kv_transaction"] = errors.LevelTooLow("this cluster has no transactions")
    raftkit.cluster.put_failures = [(errors.PreconditionFailed("the check"), False), (None, True), (failure, False)]
    failed = raftkit("kv", "import", "-", "--json", stdin=LINES)
    assert "keys imported before this stopped: at least 1" in failed.stderr
    assert (failed.exit_code, json.loads(failed.stdout)["error"]["outcome"]) == (exit_code, "unknown")
    raftkit.cluster.refusals["kv_list"] = errors.QuorumNotEnough("no quorum")
    assert raftkit("kv", "export", "-o", "keys.jsonl").exit_code == 4
    assert list(Path().iterdir()) == []


def test_a_long_key_stays_whole_on_a_narrow_terminal(raftkit, monkeypatch: pytest.MonkeyPatch) -> None:
    long = "tenants/acme/regions/eu-central-1/services/checkout/instances/0017"
    for key in ("short", long):
        raftkit("kv", "put", key, "日本" * 50)
    monkeypatch.setattr(output, "is_terminal", lambda stream: True)
    monkeypatch.setenv("COLUMNS", "80")
    assert raftkit("kv", "list").stdout.splitlines() == [
        "KEY    REVISION  VALUE",
        f"short  21        {'日本' * 14}日…",
        long,
        f"       22        {'日本' * 14}日…",
    ]
    watched = raftkit("kv", "watch", "t", "--limit", "1").stdout.splitlines()
    assert watched == [f"      22  put     {long}", f"{' ' * 20}{'日本' * 14}日…"]


def test_an_export_does_not_replace_a_file_that_has_appeared_meanwhile(tmp_path: Path) -> None:
    path = tmp_path / "keys.jsonl"
    with pytest.raises(CliError, match="nothing is overwritten"), key_transfer.new_file(path):
        path.write_text("another export")
    assert [each.read_text() for each in tmp_path.glob("*keys*")] == ["another export"]
