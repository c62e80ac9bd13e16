"""Narrow terminals, encodings without Unicode, and users without a home folder."""

import io
from pathlib import Path
from typing import Any

import pytest

from raftkit_cli.invocation import output
from raftkit_cli.invocation.contexts import home_folder
from raftkit_cli.invocation.failures import Failure
from raftkit_cli.invocation.output import never_fail_to_encode, plain_table


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """Standard output is a terminal without colours; its width is that of COLUMNS."""
    monkeypatch.setattr(output, "is_terminal", lambda _: True)
    monkeypatch.setenv("NO_COLOR", "1")
    return monkeypatch


@pytest.mark.slow
@pytest.mark.parametrize(
    ("columns", "left"),
    [
        (200, "NODE ROLE UP TERM LAST COMMIT APPLIED BEHIND SEEN SNAP SIZE"),
        (60, "NODE ROLE UP TERM COMMIT APPLIED BEHIND SEEN"),
        (20, "NODE ROLE UP"),
        (9, "NODE UP"),
    ],
)
def test_a_narrow_terminal_gets_fewer_whole_columns(
    raftkit: Any, terminal: pytest.MonkeyPatch, columns: int, left: str
) -> None:
    raftkit.cluster.down = {"n3"}
    terminal.setenv("COLUMNS", str(columns))
    lines = raftkit("status").stdout.splitlines()
    header, *rows = lines[-4:]
    assert header.split() == left.split()
    assert all(len(line) <= columns for line in (header, *rows))
    assert [row[header.index("UP") :].split()[0] for row in rows] == ["ok", "ok", "NO"]


@pytest.mark.slow
@pytest.mark.parametrize("is_terminal", [False, True])
def test_status_shows_every_column_of_16_digit_indexes_within_80_columns(
    raftkit: Any, terminal: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    terminal.setattr(output, "is_terminal", lambda _: is_terminal)
    terminal.setenv("COLUMNS", "80")
    raftkit.cluster.index, raftkit.cluster.snapshot = 1_885_667_000_002_101, 1_885_667_000_002_017
    lines = raftkit("status").stdout.splitlines()
    assert max(map(len, lines)) <= 80
    assert "Indexes with … begin with 1885667000002." in lines
    assert " ".join(lines[5].split()) == "n3 follower ok 7 …099 …099 …099 2 / 1.4 s 12 ms …017 96 KiB"
    assert raftkit.json("status")["data"]["nodes"][2]["applied"] == 1_885_667_000_002_099


@pytest.mark.parametrize("command", ["status", "health"])
def test_each_remedy_for_a_lost_quorum_has_a_line(raftkit: Any, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    raftkit.cluster.down = {"n2", "n3"}
    assert raftkit(command).stderr.replace("   [NO_QUORUM]", "").splitlines()[-3:] == [
        "Try:   start n2 or n3 with the data it had;",
        "       if all nodes have moved: raftkit storage set-addresses --help;",
        "       if a majority lost its data for good: raftkit recover --choose",
    ]


def test_a_long_error_is_broken_between_words_and_its_hint_never_within_a_command(
    terminal: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    terminal.setenv("COLUMNS", "40")
    command = "raftkit member rejoin n1 --url https://10.0.1.3:7401"
    failure = Failure(
        "RPC", "the connection to https://10.0.1.3:7401 broke", hint=f"see: raftkit status; then: {command}"
    )
    output.Output().failure("status", failure)
    assert capsys.readouterr().err.splitlines() == [
        "Error: the connection to",
        "       https://10.0.1.3:7401 broke",
        "Try:   see: raftkit status;",
        "       then:",
        f"       {command}",
        "       [RPC]",
    ]


def test_a_pipe_gets_every_column(raftkit: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    assert "SIZE" in raftkit("status").stdout


def test_columns_are_aligned_with_wide_and_combining_characters() -> None:
    lines = plain_table(("KEY", "VALUE"), [("日本", "1"), ("e\u0301te\u0301", "2"), ("long", "3")])
    assert lines == ["KEY   VALUE", "日本  1", "e\u0301te\u0301   2", "long  3"]


def test_control_characters_in_keys_are_escaped(raftkit: Any) -> None:
    raftkit("kv", "put", "a\nb\x1b[2J", "v")
    shown = raftkit("kv", "list").stdout
    assert "a\\nb\\x1b[2J" in shown
    assert "\x1b" not in shown


@pytest.mark.parametrize(
    ("encoding", "written"),
    [("ascii", rb"gr\xf6\xdfe \U0001f680 ..."), ("latin-1", b"gr\xf6\xdfe \\U0001f680 ..."), ("utf-8", None)],
)
def test_what_the_encoding_lacks_is_escaped(encoding: str, written: bytes | None) -> None:
    text = "größe 🚀 …"
    raw = io.BytesIO()
    stream = io.TextIOWrapper(raw, encoding=encoding)
    never_fail_to_encode(stream)
    stream.write(text)
    stream.flush()
    assert raw.getvalue() == (text.encode() if written is None else written)


@pytest.mark.parametrize(
    "words", [("kv", "put", "temperature", "-50"), ("kv", "cas", "k", "-1.5", "0"), ("kv", "get", "-x")]
)
def test_a_value_with_a_leading_dash_gets_a_hint(raftkit: Any, words: tuple[str, ...]) -> None:
    dashed = next(word for word in words if word.startswith("-"))
    result = raftkit(*words)
    assert result.exit_code == 2
    assert f"raftkit {words[0]} {words[1]} … -- {dashed}" in result.stderr


def test_a_mistyped_option_gets_a_suggestion_and_no_hint_about_dashed_values(raftkit: Any) -> None:
    result = raftkit("kv", "list", "--limt", "3")
    assert "--limit" in result.stderr
    assert " -- " not in result.stderr


@pytest.fixture
def no_home(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a user without a home folder, such as a service user that is not in /etc/passwd."""
    for name in ("HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "RAFTKIT_CONFIG_DIR", "RAFTKIT_LOCAL_DIR"):
        monkeypatch.delenv(name, raising=False)

    def unknown(_uid: int) -> None:
        raise KeyError

    monkeypatch.setattr(pytest.importorskip("pwd"), "getpwuid", unknown)
    assert home_folder("config") is None, "nothing may be written into the home of who runs the tests"


@pytest.mark.usefixtures("no_home")
def test_without_a_home_folder_only_commands_that_store_there_fail(raftkit: Any) -> None:
    assert raftkit("status").exit_code == 0
    assert raftkit("context", "list").exit_code == 0
    kept = raftkit.json("context", "set", "prod", code=9)
    assert "RAFTKIT_CONFIG_DIR" in kept["error"]["hint"]
    local = raftkit.json("local", "ps", code=9)
    assert "--dir" in local["error"]["hint"]
    tilde = raftkit("--cacert", "~/ca.pem", "context", "set", "prod")
    assert tilde.exit_code == 2
    assert not Path("~").exists()
