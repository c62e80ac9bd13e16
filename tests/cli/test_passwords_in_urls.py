"""No piece of a password reaches an error, a traceback or a log, however it breaks its URL."""

import json
import os
import subprocess
import sys
import traceback

import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

from raftkit_cli.node.folders import parse_machine
from raftkit_core.clock import SystemClock
from raftkit_core.config_file import parse_node_file
from raftkit_core.errors import RaftError
from raftkit_core.plugins import AdapterUrl
from raftkit_core.types.adapter import AdapterContext
from raftkit_http import Client
from raftkit_http.protocol.settings import HttpSettings
from raftkit_redis.options import RedisOptions

PIECES = ("zqx", "4711")
PASSWORDS = st.lists(st.sampled_from([*PIECES, *PIECES, *"/?#@:&=%[] \n'\\℀", "://"]), min_size=1, max_size=7).map(
    "".join
)
FORMS = [
    "{s}://:{p}@host:1/0",
    "{s}://ann:{p}@[::1]",
    "{s}://ann@corp:{p}@host?x=1",
    "{s}:/ann:{p}@host",
    " {s}//:{p}@host:1",
]
READERS = [
    lambda text: AdapterUrl("", text=text),
    lambda text: AdapterUrl.parse(text).require_no_options(),
    lambda text: AdapterUrl.parse(text).file_path() and "",
    lambda text: RedisOptions.from_url(AdapterUrl.parse(text), AdapterContext("n1", clock=SystemClock())),
    lambda text: parse_node_file(f"storage = {json.dumps(text)}"),
    lambda text: parse_node_file(f"[storage]\nurl = [{json.dumps(text)}]"),
    lambda text: Client([text]),
    HttpSettings.parse,
    parse_machine,
]


@pytest.mark.slow
@settings(max_examples=400, deadline=None)
@given(st.sampled_from(FORMS), st.sampled_from(["redis", "https"]), PASSWORDS)
@example(FORMS[0], "redis", "4711/zqx")
@example(FORMS[0], "redis", "zqx@zqx?zqx=4711")
@example(FORMS[0], "redis", "zqx/=zqx://zqx:4711")
@example(FORMS[4], "redis", "//zqx")
@example(FORMS[4], "redis", "//zqx:4711")
@pytest.mark.thorough
def test_no_reader_of_urls_shows_a_password(form, scheme, password):
    assume("=zqx://" not in password.partition("?")[2])  # that is a valid option with a URL of its own
    for read in READERS:
        try:
            shown = repr(read(form.format(s=scheme, p=password)))
        except RaftError as error:
            shown = "".join(traceback.format_exception(error, limit=0)) + str(error.hint)
        assert not any(piece in shown for piece in PIECES), shown


@pytest.mark.parametrize("text", ["sqlite:///data/a@b/n1.db", "sqlite:a@b.db", "redis://ann@host:1/0?password_env=X"])
def test_a_url_without_a_password_is_shown_whole(text, monkeypatch):
    monkeypatch.setenv("X", "secret")
    assert str(AdapterUrl.parse(text)) == text


@pytest.mark.parametrize("password", ["zqx/zqx", "4711/zqx", "zqx,zqx/zqx"])
@pytest.mark.parametrize(
    "line",
    [
        "node run --id n1 --storage redis://:{}@127.0.0.1:1",
        "node run --id n1 --network http://ann:{}@127.0.0.1:1",
        "doctor --storage redis://:{}@127.0.0.1:1",
        "-e http://ann:{}@127.0.0.1:1 status",
        "context set prod -e http://ann:{}@127.0.0.1:1",
        "storage verify redis://:{}@127.0.0.1:1",
        "node init n1=https://ann:{}@127.0.0.1:1",
    ],
)
@pytest.mark.process
def test_no_command_shows_a_password(line, password, tmp_path):
    command = [sys.executable, "-m", "raftkit_cli", *line.format(password).split()]
    environment = os.environ | {"RAFTKIT_CONFIG_DIR": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=30)
    assert done.returncode
    assert not any(piece in done.stdout + done.stderr for piece in PIECES), done.stdout + done.stderr
