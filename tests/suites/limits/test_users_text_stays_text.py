"""Text that quotes users' data can neither control a terminal nor forge a line of a log."""

import logging

import pytest

from raftkit_cli.invocation import output
from raftkit_cli.invocation.failures import failure_of
from raftkit_cli.invocation.output import Output
from raftkit_cli.node.log import NodeLog, capture_warnings
from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.running import machine

TEXT = "a\x1b]0;title\x07\x1b[31m\x9b2J\r\nFORGED"
SHOWN = r"a\x1b]0;title\x07\x1b[31m\x9b2J\r"
WAYS_OUT = {
    "failure": lambda out: out.failure("call", failure_of(CommandRejected(TEXT, hint=TEXT))),
    "note": lambda out: out.note(TEXT),
    "warning": lambda out: out.warn(TEXT),
    "line": lambda out: out.line(TEXT),
    "value": lambda out: out.raw(TEXT.encode()),
    "table": lambda out: out.table(["A"], [[TEXT]]),
}


@pytest.mark.parametrize("color", ["always", "never"])
@pytest.mark.parametrize("way", WAYS_OUT)
def test_a_terminal_gets_control_characters_escaped(monkeypatch, capsys, way, color):
    monkeypatch.setattr(output, "is_terminal", lambda _: True)
    WAYS_OUT[way](Output(color=color))
    shown = "".join(capsys.readouterr())
    assert SHOWN in shown
    assert shown.count("\x1b") == (3 if color == "always" and way in ("failure", "warning") else 0), "its own colour"


def test_a_pipe_gets_results_unchanged(capfdbinary):
    Output().raw(TEXT.encode())
    Output().line(TEXT)
    assert capfdbinary.readouterr().out == f"{TEXT}{TEXT}\n".encode()


def log_an_error(logger):
    try:
        raise ValueError(TEXT)
    except ValueError:
        logging.getLogger(logger).exception("failed: %s", TEXT)


def test_only_records_begin_a_line_of_a_nodes_log(monkeypatch, capsys):
    handlers = []
    monkeypatch.setattr(logging, "basicConfig", lambda **given: handlers.extend(given["handlers"]))
    for name in ("asyncio", "raftkit.audit", "raftkit.autopilot"):
        monkeypatch.setattr(logging.getLogger(name), "setLevel", lambda _: None)
    log = NodeLog("n1", Output())
    capture_warnings(Output())
    monkeypatch.setattr(logging.getLogger("of_a_plugin"), "handlers", handlers)
    log_an_error("of_a_plugin")
    log.say(TEXT)
    lines = capsys.readouterr().err.splitlines()
    assert [line.endswith(SHOWN + r"\nFORGED") for line in lines if not line.startswith(" ")] == [True, True]
    assert f"  ValueError: {SHOWN}" in lines


def test_an_applications_own_handler_gets_escaped_records(caplog):
    log_an_error(machine.log.name)
    assert caplog.messages == [rf"failed: {SHOWN}\nFORGED"]
    assert "\x1b" not in caplog.text
