"""Shell completion of subcommands, options, nodes, contexts and keys."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from click.shell_completion import BashComplete, get_completion_class

from raftkit_cli import completion
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.invocation.shells import register_shells
from raftkit_cli.main import cli
from raftkit_core.errors import Unreachable

from .test_cli_local_state import make_folder


def completed(raftkit: Any, *words: str, shell: Any = None) -> list[str]:
    """The completions of ``words``, of which the last is incomplete."""
    invocation = Invocation()
    invocation.plugins, invocation.endpoints = raftkit.plugins, ("fake://n1",)
    register_shells()
    shell = (shell or get_completion_class("zsh"))(cli, {"obj": invocation}, "raftkit", "_RAFTKIT_COMPLETE")
    return [item.value for item in shell.get_completions(list(words[:-1]), words[-1])]


@pytest.mark.slow
def test_subcommands_and_options_are_completed(raftkit: Any) -> None:
    assert completed(raftkit, "lo") == ["local", "lock"]
    assert completed(raftkit, "kv", "c") == ["cas"]
    assert completed(raftkit, "kv", "get", "--cons") == ["--consistency"]
    assert completed(raftkit, "kv", "get", "k", "--consistency", "l") == ["linearizable", "lease"]


def test_members_and_keys_of_the_cluster_are_completed(raftkit: Any) -> None:
    raftkit("kv", "put", "jobs/1", "x")
    raftkit("kv", "put", "other", "x")
    assert completed(raftkit, "kv", "get", "jo") == ["jobs/1"]
    assert completed(raftkit, "leader", "transfer", "") == ["n1", "n2", "n3"]
    assert completed(raftkit, "member", "remove", "n3") == ["n3"]
    assert completed(raftkit, "snapshot", "create", "--node", "n") == ["n1", "n2", "n3"]


def test_a_shell_for_which_nothing_is_quoted_gets_no_keys(raftkit: Any) -> None:
    raftkit("kv", "put", "jobs/1;touch it", "x")
    for shell in filter(None, [BashComplete, get_completion_class("powershell")]):
        assert completed(raftkit, "kv", "get", "jo", shell=shell) == []
        assert completed(raftkit, "member", "remove", "n3", shell=shell) == ["n3"]


def test_a_cluster_that_does_not_answer_completes_nothing_and_says_nothing(raftkit: Any) -> None:
    raftkit.cluster.failure = Unreachable("no node answers")
    assert completed(raftkit, "member", "remove", "") == []


def test_local_nodes_and_contexts_are_completed(raftkit: Any, tmp_path: Path) -> None:
    make_folder(tmp_path / "local").save()
    raftkit("context", "set", "prod")
    raftkit("context", "set", "play")
    assert completed(raftkit, "local", "kill", "") == ["n1", "n2", "n3"]
    assert completed(raftkit, "context", "use", "pr") == ["prod"]
    assert completed(raftkit, "--context", "p") == ["play", "prod"]


def test_damaged_files_complete_nothing(raftkit: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "local").mkdir()
    (tmp_path / "local" / "cluster.json").write_text("{")
    monkeypatch.setenv("RAFTKIT_CONFIG_DIR", str(tmp_path / "config"))
    (tmp_path / "config").mkdir(exist_ok=True)
    (tmp_path / "config" / "contexts.json").write_text("{")
    assert completed(raftkit, "local", "kill", "") == []
    assert completed(raftkit, "context", "use", "") == []
    assert completion.TIMEOUT_S <= 1


@pytest.fixture
def offered(raftkit: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The lines that a shell's script gets for its variables."""

    def offering(shell: str, words: str, current: object) -> list[str]:
        typed = {"_RAFTKIT_COMPLETE": f"{shell}_complete", "COMP_WORDS": words, "COMP_CWORD": str(current)}
        for name, value in typed.items():
            monkeypatch.setenv(name, value)
        return raftkit(endpoint=None).stdout.splitlines()

    return offering


@pytest.mark.parametrize(
    ("pieces", "key", "line"),
    [
        (["inb"], "inbox/from ann;touch x", r"inbox/from\\ ann\\;touch\\ x"),
        ([r"a\ "], "a *,é", r"a\\ \\\*\,é"),
        (["'a"], "a b'c", r"a b'\\''c"),
        (['"a'], "a $b", r'a "\\$"b'),
        (["user", ":", "a"], "user:ann x", r"ann\\ x"),
        (["user", ":"], "user:ann", "ann"),
        (["ann", "@", "e"], "ann@example", "@example"),
    ],
)
def test_bash_gets_the_quoted_end_of_a_word_that_it_took_apart(raftkit, offered, pieces, key, line) -> None:
    raftkit("kv", "put", key, "x")
    words = ["raftkit", "-e", "fake", ":", "//n1", "kv", "get", *pieces]
    assert offered("bash", "\n".join(words), len(words) - 1) == [f"plain,{line}"]


def test_no_key_is_offered_that_would_become_an_option_or_another_key(raftkit: Any, offered: Any) -> None:
    for key in "--prefix=a", "a,b", "plain", "~root":
        raftkit("kv", "put", "--", key, "x")
    assert completed(raftkit, "kv", "delete", "") == ["a,b", "plain", "~root"]
    assert completed(raftkit, "kv", "delete", "--", "--p") == ["--prefix=a"]
    assert offered("fish", "raftkit -e fake://n1 kv delete ", "") == ["plain,plain"]


def test_the_value_of_an_option_does_not_replace_its_name(offered: Any) -> None:
    assert offered("zsh", "raftkit kv get --consistency=st", 3) == ["plain", "--consistency=stale", "_"]


def test_an_invalid_command_line_completes_nothing_silently(raftkit: Any, monkeypatch: Any) -> None:
    typed = {"_RAFTKIT_COMPLETE": "bash_complete", "COMP_WORDS": "raftkit\nnonsense\n-", "COMP_CWORD": "2"}
    for name, value in typed.items():
        monkeypatch.setenv(name, value)
    result = raftkit(endpoint=None)
    assert (result.stdout, result.stderr) == ("", "")


@pytest.mark.slow
def test_the_line_of_the_manual_gives_the_script_for_bash() -> None:
    command = [sys.executable, "-m", "raftkit_cli"]
    found = subprocess.run(
        command, env={"_RAFTKIT_COMPLETE": "bash_source", "PATH": ""}, capture_output=True, text=True, check=True
    )
    assert "complete -o nosort -F _raftkit_completion raftkit" in found.stdout
