"""The library's hints name no flag of the command, and the command's hints name no Python."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

import raftkit_core
import raftkit_http
import raftkit_redis
import raftkit_sqlite
from raftkit_cli.invocation.contexts import save_context
from raftkit_cli.invocation.failures import HINTS, failure_of
from raftkit_cli.invocation.shell_hints import SHELL_PHRASES, for_shell
from raftkit_core import Replicated, command, errors
from raftkit_core.admin.certificates import EXPIRED, NOT_TRUSTED
from raftkit_http.client.retry import unreachable
from raftkit_http.protocol.schema import GROUP_HEADER

EXEMPT = (
    "raftkit_core/offline/",  # only commands call it
    "raftkit_core/testing/",  # it has programs with flags of their own
    "raftkit_core/util/groups.py",  # it rewrites commands
    "raftkit_http/server/access.py",  # released commands look for --token-file in its hints
)


def texts_in(node):
    """Yield the strings of a module that are not docstrings. An f-string has ``{name}`` for each value."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(
            part.value if isinstance(part, ast.Constant) else f"{{{ast.unparse(part.value)}}}" for part in node.values
        )
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from texts_in(child)


@cache
def library_texts():
    return [
        (path.relative_to(folder.parent).as_posix(), text.replace("{GROUP_HEADER}", GROUP_HEADER))
        for package in (raftkit_core, raftkit_http, raftkit_redis, raftkit_sqlite)
        for folder in [Path(package.__file__).parent]
        for path in folder.rglob("*.py")
        for text in texts_in(ast.parse(path.read_text(encoding="utf-8")))
    ]


@pytest.mark.slow
@pytest.mark.thorough
def test_the_library_names_a_flag_only_within_a_whole_command_and_no_local_cluster():
    found = [
        (file, clause)
        for file, text in library_texts()
        if not file.startswith(EXEMPT)
        for clause in text.split("; ")
        if re.search(r"[ (](--[a-z]|-[ec]\b)", clause.partition("raftkit ")[0]) or "raftkit local" in clause
    ]
    assert found == []


@pytest.mark.slow
@pytest.mark.thorough
def test_the_library_has_every_phrase_that_the_command_rewords():
    assert [phrase for phrase in SHELL_PHRASES if not any(phrase in text for _, text in library_texts())] == []


def test_the_commands_own_hints_name_no_python():
    hints = [*HINTS.values(), *SHELL_PHRASES.values()]
    assert [hint for hint in hints if re.search(r"Python|\w\(|[A-Z][a-z]+\.\w|=True", hint)] == []
    assert failure_of(errors.OutcomeUnknown("the leader went away")).hint == HINTS["OUTCOME_UNKNOWN"]


def test_a_hint_in_the_words_of_the_shell_stays_as_it_is():
    assert [each for each in SHELL_PHRASES.values() if for_shell(each) != each] == []


@pytest.mark.parametrize(
    ("reason", "hint"),
    [
        ("connection refused", "start a node there, or name others: -e URL"),
        (
            NOT_TRUSTED,
            "name the file with the certificate of the nodes' CA: --cacert FILE; or give the cluster's secret as"
            " RAFTKIT_SECRET or --secret-file FILE",
        ),
        (EXPIRED, "renew it at the node; raftkit certs dev ID does so for certificates that it made"),
    ],
)
def test_the_hint_for_nodes_that_do_not_answer_fits_the_reason(raftkit, reason, hint):
    raftkit.cluster.failure = unreachable({"fake://n1": reason})
    assert raftkit.json("kv", "get", "k", code=4)["error"]["hint"] == hint
    save_context("prod", endpoints=["fake://n1"])
    assert raftkit.json("kv", "get", "k", code=4, endpoint=None)["error"]["hint"].startswith(hint)


def test_only_a_user_who_has_named_no_cluster_is_told_to_start_a_local_one(raftkit, monkeypatch):
    monkeypatch.setattr("raftkit_cli.invocation.endpoints.DEFAULT_ENDPOINT", "fake://n1")
    raftkit.cluster.failure = unreachable({"fake://n1": "connection refused"})
    assert "Try:   start a cluster: raftkit local up;" in raftkit("kv", "get", "k", endpoint=None).stderr
    assert "local up" not in raftkit("kv", "get", "k").stderr


def test_an_error_without_a_next_step_has_no_try_line(raftkit):
    raftkit.cluster.failure = errors.CommandRejected("SoldOut: A1")
    assert raftkit("kv", "put", "k", "v").stderr == "Error: SoldOut: A1\n       [COMMAND_REJECTED]\n"
    refused = raftkit("token", "new", "web", "--role", "admin", "--prefix", "web/")
    assert refused.stderr.endswith("\n       [CONFIG]\n")


class Tally(Replicated, name="tally/1", run_on="leader"):
    count: int

    @command
    def add(self) -> None:
        self.count += 1


@pytest.mark.slow
def test_commands_for_keys_lead_to_raftkit_call_on_a_class(raftkit, serving):
    with serving(Tally) as url:
        for words in ("kv put k v", "kv get k", "kv list", "lease grant 5s"):
            told = raftkit("--timeout", "30s", *words.split(), endpoint=url).stderr
            assert "raftkit call lists" in told, words
            assert "/v1/" not in told, words


@pytest.mark.slow
def test_a_new_token_is_to_be_copied_and_only_a_new_file_is_to_be_named(raftkit):
    raftkit("node", "init", "n1=127.0.0.1")
    told = raftkit("token", "new", "web", "--role", "write").stderr
    assert told == "Its hash is in the file tokens. Copy that file to every node.\n"
    assert "[security] tokens" in raftkit("token", "new", "app", "--role", "read", "--tokens", "other").stderr
