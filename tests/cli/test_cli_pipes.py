"""A pipe gets users' data whole, and a file of another tool is not misread."""

import json
import shutil
import subprocess

import pytest

from raftkit_cli.invocation.output import Output
from raftkit_cli.remote.holders import _cell

VALUE = "x" * 600 + "\n\x1b[31m old-db "


@pytest.mark.parametrize("words", [("list",), ("watch", "--limit", "2")])
@pytest.mark.slow
def test_a_pipe_gets_each_value_whole_on_one_line(raftkit, words):
    for key in "ab":
        raftkit("kv", "put", key, VALUE)
    lines = [line for line in raftkit("kv", *words).stdout.split("\n") if "xxx" in line]
    assert [line.rpartition("  ")[2] for line in lines] == ["x" * 600 + "\\n\\x1b[31m old-db "] * 2


@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_a_terminal_gets_a_lock_s_name_shortened(is_terminal, monkeypatch):
    monkeypatch.setattr("raftkit_cli.invocation.output.is_terminal", lambda stream: is_terminal)
    assert len(_cell("n" * 100, " +2", 30)) == (30 if is_terminal else 103)


def test_a_row_without_a_last_cell_has_no_spaces_at_its_end(capsys):
    Output().table(["KEY", "VALUE"], [["a", ""], ["long", "1"]])
    assert capsys.readouterr().out == "KEY   VALUE\na\nlong  1\n"


CONSUL = [{"key": 'a "b"', "flags": 0, "value": "aGVsbG8="}, {"key": "folder/", "flags": 0, "value": ""}]


@pytest.mark.parametrize("text", [json.dumps(CONSUL, indent="\t"), "\n".join(map(json.dumps, CONSUL))])
def test_a_file_of_consul_is_named(raftkit, text):
    error = json.loads(raftkit("kv", "import", "-", "--json", stdin=text).stdout)["error"]
    assert "consul kv export" in error["message"]
    assert "value_b64" in error["hint"]


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("jq") is None, reason="jq is not installed")
def test_the_hint_for_a_file_of_consul_gives_the_decoded_values(raftkit, serving):
    with serving() as url:
        refusal = raftkit("kv", "import", "-", "--json", stdin=json.dumps(CONSUL), endpoint=url)
        command = json.loads(refusal.stdout)["error"]["hint"].rpartition("first: ")[2]
        lines = subprocess.check_output(command, shell=True, input=json.dumps(CONSUL), text=True)
        raftkit.json("kv", "import", "-", stdin=lines, endpoint=url)
        assert raftkit.json("kv", "get", 'a "b"', endpoint=url)["data"]["value"] == "hello"
