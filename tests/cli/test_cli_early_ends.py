"""What the command line says when a command ends before its work is done."""

import json

import pytest

from raftkit_cli.subcommands import kv


def test_only_an_interrupted_write_may_still_happen(raftkit, monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(kv, "with_client", interrupt)
    for words, outcome in [(("export", "-o", str(tmp_path / "keys")), "not_applied"), (("put", "k", "v"), "unknown")]:
        error = json.loads(raftkit("kv", *words, "--json").stdout)["error"]
        assert (error["code"], error["outcome"]) == ("INTERRUPTED", outcome)
        assert ("may still happen" in error["hint"]) == (outcome == "unknown")


def test_a_duration_of_zero_is_called_too_short(raftkit) -> None:
    refused = raftkit("kv", "put", "k", "v", "--ttl", "0")
    assert (refused.exit_code, "must be longer than 0" in refused.stderr) == (2, True)
