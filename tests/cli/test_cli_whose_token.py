"""A cluster that a flag names does not get the token of the variable ``RAFTKIT_TOKEN_FILE`` in place of its own."""

from pathlib import Path

import pytest

from raftkit_cli.invocation.contexts import named_context, save_context


@pytest.fixture(autouse=True)
def _tokens(raftkit, monkeypatch):
    for name in ("own", "variable", "flag"):
        Path(name).write_text(name)
    save_context("bare", endpoints=["fake://n1"])
    save_context("staging", endpoints=["fake://n1"], token_file=Path("own").absolute())
    Path("staging.toml").write_text('[client]\nendpoints = ["fake://n1"]\ntoken_file = "own"\n')
    monkeypatch.setenv("RAFTKIT_TOKEN_FILE", "variable")


@pytest.mark.parametrize(
    ("options", "token"),
    [
        ("--context staging", "own"),
        ("--context staging -e fake://n2", "own"),
        ("-c staging.toml", "own"),
        ("--context staging --token-file flag", "flag"),
        ("--context bare", "variable"),
        ("", "variable"),
    ],
)
@pytest.mark.slow
def test_a_flag_beats_the_variable(raftkit, cluster, options, token):
    raftkit.json("status", *options.split(), endpoint=None)
    assert {each["token"] for each in cluster.options} == {token}


@pytest.mark.parametrize(
    ("words", "token"), [("staging", "own"), ("bare", None), ("staging --token-file flag", "flag")]
)
def test_context_set_saves_only_the_flag(raftkit, words, token):
    raftkit.json("context", "set", *words.split(), endpoint=None)
    assert named_context(words.split()[0]).get("token_file") == (token and str(Path(token).absolute()))
