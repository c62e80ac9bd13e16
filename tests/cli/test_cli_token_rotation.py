"""``raftkit token rotate`` gives a token a second secret, and revokes one of the two."""

from datetime import UTC, datetime
from pathlib import Path

import pytest
from systems import has_mode

from raftkit_cli.invocation.endpoints import Target
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.remote.client import make_client
from raftkit_core.admin.tokens import new_token, parse_tokens, read_tokens
from raftkit_core.errors import ConfigError
from raftkit_http import SyncClient

TOKENS = Path("tokens")


@pytest.fixture
def secrets(raftkit, tmp_path, monkeypatch):
    """The old and the new secret of the token app."""
    monkeypatch.chdir(tmp_path)
    raftkit.json("token", "new", "app", "--role", "write", "--prefix", "a/", "--expires", "2140-01-01")
    raftkit.json("token", "new", "app2", "--role", "read")
    assert "until 2150-01-01" in raftkit("token", "rotate", "app", "--expires", "2150-01-01").stdout
    return [Path(name).read_text().strip() for name in ("app.token", "app.new.token")]


def years(secrets):
    """The year in which each secret expires; None if it is not valid."""
    return [token and token.expires.year for token in map(read_tokens(TOKENS).find, secrets)]


def test_both_secrets_have_the_name_and_the_rights_of_one_line(raftkit, secrets):
    TOKENS.write_text(TOKENS.read_text().replace("prefix=a/", "prefix=b/"))
    found = map(read_tokens(TOKENS).find, secrets)
    assert [(token.name, token.role, token.prefixes) for token in found] == [("app", "write", ("b/",))] * 2
    assert years(secrets) == [2140, 2150]
    assert has_mode(Path("app.new.token"), 0o600)
    assert raftkit("token", "list").stdout.count("app (new secret)") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "left"),
    [("rotate app --finish", [None, 2150]), ("rotate app --cancel", [2140, None]), ("revoke app", [None, None])],
)
def test_the_end_of_a_rotation_leaves_no_second_line(raftkit, secrets, command, left):
    raftkit.json("token", *command.split())
    assert years(secrets) == left
    assert "replaces" not in TOKENS.read_text()
    assert "app2" in TOKENS.read_text()


def test_a_new_secret_is_void_once_the_line_of_the_old_one_is_deleted(secrets):
    TOKENS.write_text(TOKENS.read_text().partition("\n")[2])
    assert years(secrets) == [None, None]
    new_token(TOKENS, "app", "admin")
    assert years(secrets) == [None, None]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("app", "a rotation is under way"),
        ("app --show", "has a new secret already"),
        ("app2 --finish", "only one secret"),
        ("app2 --out app.token", "is there already"),
        ("nobody", "has no token"),
        ("past", "has expired"),
        ("app --finish --cancel", "neither"),
        ("app --finish --expires 2160-01-01", "neither"),
    ],
)
def test_a_refused_rotation_changes_nothing(raftkit, secrets, words, reason):
    new_token(TOKENS, "past", "read", expires=datetime(2001, 1, 1, tzinfo=UTC))
    before = TOKENS.read_text()
    done = raftkit("token", "rotate", *words.split())
    assert done.exit_code
    assert reason in done.stderr
    assert TOKENS.read_text() == before


def test_a_damaged_or_repeated_second_line_is_refused(secrets):
    first, second, _ = TOKENS.read_text().splitlines()
    for damaged in second[:60], second + "x", second + " prefix=b/", f"{second}\n{second}":
        with pytest.raises(ConfigError, match="tokens line"):
            parse_tokens(f"{first}\n{damaged}\n")


def test_a_command_that_runs_long_follows_its_token_file(secrets):
    client = make_client(Invocation(), Target(["http://127.0.0.1:1"], "the test", Path("app.token")))
    Path("app.new.token").replace("app.token")
    assert client._credentials.token() == secrets[1]


def test_a_secret_in_place_of_its_file_is_not_shown(raftkit, secrets):
    secret, url = secrets[0], "http://127.0.0.1:1"
    Path("some.toml").write_text(f"[client]\nendpoints = ['{url}']\ntoken_file = '{secret}'")
    with pytest.raises(ConfigError) as caught:
        SyncClient([url], token_file=secret + "\n")
    for message in (
        str(caught.value),
        raftkit("-v", "-e", url, "--token-file", secret, "status").stderr,
        raftkit("context", "set", "prod", "-e", url, "--token-file", secret).stderr,
        raftkit("status", "-c", "some.toml").stderr,
    ):
        assert "got a token itself" in message
        assert secret not in message
