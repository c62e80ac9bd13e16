"""Certificates and tokens from the command line: what is written, where to, and what is never shown."""

import json
import ssl
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from systems import has_mode

from raftkit_cli.node import cert_files
from raftkit_core.admin.tokens import new_token, read_tokens
from raftkit_core.plugins.url import holds_secret


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.claim("threat-T16")
@pytest.mark.slow
def test_certs_dev_makes_a_ca_once_and_files_only_the_owner_can_read(raftkit: Any, here: Path) -> None:
    first = raftkit.json("certs", "dev", "n1", "n2", "--host", "node.example")["data"]
    assert first["ca_made"]
    ca = (here / "certs/ca.pem").read_bytes()
    again = raftkit.json("certs", "dev", "n3")["data"]
    assert not again["ca_made"]
    assert (here / "certs/ca.pem").read_bytes() == ca
    assert {path.name for path in (here / "certs").iterdir()} == {
        *("ca.pem", "ca.key", "n1.pem", "n1.key", "n2.pem", "n2.key", "n3.pem", "n3.key")
    }
    for path in (here / "certs").iterdir():
        assert has_mode(path, 0o600), path
    context = ssl.create_default_context(cafile=here / "certs/ca.pem")
    context.load_cert_chain(here / "certs/n3.pem", here / "certs/n3.key")
    shown = raftkit.json("certs", "show", "certs/n1.pem")["data"]["certificates"][0]
    assert shown["names"] == ["raftkit:node:n1", "n1", "node.example", "localhost", "127.0.0.1", "::1"]
    assert shown["days_left"] == 823
    lifetime = datetime.fromisoformat(shown["valid_until"]) - datetime.fromisoformat(shown["valid_from"])
    assert lifetime < timedelta(days=825)  # some clients refuse certificates with a longer lifetime


@pytest.mark.slow
def test_a_renewal_keeps_the_hosts_given_before(raftkit: Any, here: Path) -> None:
    raftkit("certs", "dev", "n1", "--host", "n1.example", "--host", "10.0.0.1")
    before = (here / "certs/n1.pem").read_bytes()
    raftkit("certs", "dev", "n1", "--host", "also.example")
    assert (here / "certs/n1.pem").read_bytes() != before
    shown = raftkit.json("certs", "show", "certs/n1.pem")["data"]["certificates"][0]
    local = ["localhost", "127.0.0.1", "::1"]
    assert sorted(shown["names"]) == sorted(["raftkit:node:n1", "n1", "n1.example", "10.0.0.1", "also.example", *local])
    (here / "certs/n1.pem").write_text("half")
    assert "remove it" in raftkit.json("certs", "dev", "n1", code=9)["error"]["hint"]


def test_certs_dev_refuses_a_ca_without_its_key_and_invalid_names(raftkit: Any, here: Path) -> None:
    raftkit("certs", "dev", "n1")
    (here / "certs/ca.key").unlink()
    assert "ca.key is missing" in raftkit.json("certs", "dev", "n2", code=9)["error"]["message"]
    assert not (here / "certs/n2.pem").exists()
    assert (
        "neither a host name"
        in raftkit.json("certs", "dev", "n1", "--host", "a b", "--out", "b", code=9)["error"]["message"]
    )
    assert raftkit("certs", "dev", "../n1").exit_code == 2


@pytest.mark.parametrize("words", ["certs dev n2 ca", "certs dev CA", "node init ca=10.0.0.1"])
@pytest.mark.slow
def test_the_certificate_of_a_node_never_replaces_the_ca(raftkit: Any, here: Path, words: str) -> None:
    raftkit("certs", "dev", "n1")
    before = {path: path.read_bytes() for path in (here / "certs").iterdir()}
    assert "would replace the CA" in raftkit.json(*words.split(), code=9)["error"]["message"]
    assert {path: path.read_bytes() for path in (here / "certs").iterdir()} == before


@pytest.mark.slow
def test_a_certificate_of_a_foreign_ca_is_not_replaced(raftkit: Any, here: Path, monkeypatch: Any) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(cert_files, "_CA_NAME", "Company CA")
        raftkit("certs", "dev", "n1")
    raftkit.json("certs", "dev", "n1")  # that CA is in the folder, so it renews its own
    for name in ("ca.pem", "ca.key"):
        (here / "certs" / name).unlink()
    before = {path: path.read_bytes() for path in (here / "certs").iterdir()}
    assert "from another CA, CN=Company CA" in raftkit.json("certs", "dev", "n1", code=9)["error"]["message"]
    assert {path: path.read_bytes() for path in (here / "certs").iterdir()} == before


def test_node_init_does_not_replace_the_secret_of_an_operator(raftkit: Any, here: Path) -> None:
    raftkit("token", "new", "ops", "--role", "admin", "--tokens", "elsewhere")
    secret = (here / "ops.token").read_text()
    assert raftkit.json("node", "init", "n1=10.0.0.1", code=8)["error"]["code"] == "FILE_EXISTS"
    assert ((here / "ops.token").read_text(), (here / "certs").exists()) == (secret, False)


def test_a_token_goes_to_a_file_of_the_owner_or_is_shown_once(raftkit: Any, here: Path) -> None:
    made = raftkit("token", "new", "ops", "--role", "admin")
    secret = (here / "ops.token").read_text().strip()
    assert secret not in made.stdout + made.stderr
    assert has_mode(here / "ops.token", 0o600)
    found = read_tokens(here / "tokens").find(secret)
    assert found is not None
    assert (found.name, found.role) == ("ops", "admin")
    shown = raftkit.json("token", "new", "app", "--role", "read", "--show")["data"]
    assert read_tokens(here / "tokens").find(shown["token"]) is not None
    assert not (here / "app.token").exists()
    assert "already" in raftkit.json("token", "new", "app", "--role", "read", code=9)["error"]["message"]
    listed = raftkit("token", "list")
    assert secret not in listed.stdout
    assert raftkit.json("token", "list")["data"]["entries"] == [
        {"name": "ops", "role": "admin"},
        {"name": "app", "role": "read"},
    ]
    raftkit("token", "revoke", "ops")
    assert read_tokens(here / "tokens").find(secret) is None


def test_a_token_gets_prefixes_and_an_expiry(raftkit: Any, here: Path) -> None:
    new = ("token", "new", "app", "--role")
    assert "not in the future" in raftkit(*new, "read", "--expires", "2001-01-01").stderr
    assert "2031-01-31" in raftkit(*new, "read", "--expires", "soon").stderr
    assert "1 to 512 bytes" in raftkit(*new, "read", "--prefix", "").stderr
    assert "read or write" in raftkit(*new, "admin", "--prefix", "a/").stderr
    raftkit(*new, "write", "--prefix", "b/", "--prefix", "a/", "--expires", "2140-01-31T18:00+01:00")
    assert raftkit.json("token", "list")["data"]["entries"] == [
        {"name": "app", "role": "write", "prefixes": ["a/", "b/"], "expires": "2140-01-31T17:00:00Z"}
    ]
    assert raftkit("token", "list").stdout.split()[-5:] == ["app", "write", "a/", "b/", "2140-01-31T17:00:00Z"]


def test_an_existing_file_is_never_overwritten_by_a_token(raftkit: Any, here: Path) -> None:
    (here / "ops.token").write_text("mine")
    assert "there already" in raftkit.json("token", "new", "ops", "--role", "read", code=9)["error"]["message"]
    assert (here / "ops.token").read_text() == "mine"
    assert not (here / "tokens").exists()


def test_the_hint_after_an_interrupted_token_new_leads_to_a_valid_token(raftkit, here):
    new_token(here / "tokens", "ops", "admin")  # the hash is written, and the secret is not
    before = (here / "tokens").read_bytes()
    error = raftkit.json("token", "new", "ops", "--role", "admin", code=9)["error"]
    assert error["message"] == "tokens: the token 'ops' exists already"
    assert "raftkit token rotate ops" in error["hint"]
    assert "if nobody has its secret: raftkit token revoke ops" in error["hint"]
    assert (here / "tokens").read_bytes() == before
    raftkit.json("token", "revoke", "ops")
    raftkit.json("token", "new", "ops", "--role", "admin")
    assert read_tokens(here / "tokens").find((here / "ops.token").read_text().strip()).name == "ops"


def test_the_tokens_file_of_the_configuration_is_the_default(raftkit: Any, here: Path) -> None:
    (here / "raftkit.toml").write_text('[security]\ntokens = "etc-tokens"\n')
    raftkit("token", "new", "ops", "--role", "read")
    assert (here / "etc-tokens").exists()


def test_a_context_brings_its_ca_and_its_token(raftkit: Any, here: Path) -> None:
    (here / "t").write_text("raftkit_canary\n")
    raftkit("context", "set", "prod", "--cacert", "ca.pem", "--token-file", "t")
    (here / "elsewhere").mkdir()
    status = raftkit("status", "--context", "prod", "-vv", endpoint=None)
    assert status.exit_code == 0
    assert raftkit.cluster.options[-1]["token"] == "raftkit_canary"
    assert raftkit.cluster.options[-1]["ca"] == here / "ca.pem"
    assert "canary" not in status.stdout + status.stderr
    contexts = raftkit("context", "list", "--json").stdout
    assert json.dumps(str(here / "ca.pem")) in contexts
    assert "canary" not in contexts


@pytest.mark.claim("threat-T15")
@pytest.mark.parametrize("option", ["--token", "--password"])
def test_no_secret_is_taken_from_the_command_line(raftkit: Any, option: str) -> None:
    """Everybody on a machine can read the arguments of a process."""
    assert raftkit("status", option, "x").exit_code == 2


@pytest.mark.claim("threat-T15")
@pytest.mark.parametrize(
    "arguments",
    [
        ("node", "run", "--id", "n1", "--storage", "redis://me:c4nary@db:6379/0?prefix=n1"),
        ("node", "run", "--id", "n1", "--state-machine", "rediss-kv://:c4nary@db/0"),
        ("node", "run", "--id", "n1", "--initial-cluster", "n1=http://127.0.0.1:1,n2=tcp://h:1?token=c4nary"),
        ("local", "up", "--storage", "redis://me:c4nary@db/0?prefix={id}"),
        ("storage", "info", "--id", "n1", "--storage", "redis://db/0?password=c4nary"),
        ("storage", "migrate", "--id", "n1", "--from", "sqlite:a.db", "--to", "redis://u:c4nary@db/0", "--yes"),
        ("plugins", "check", "redis://u:c4nary@db/0"),
        ("member", "add", "n4", "tcp://h:1?api_key=c4nary"),
    ],
    ids=" ".join,
)
def test_a_password_in_a_url_argument_is_refused_without_being_printed(
    raftkit: Any, arguments: tuple[str, ...]
) -> None:
    for extra in ((), ("--json",)):
        refused = raftkit(*arguments, *extra)
        assert refused.exit_code == 2
        told = refused.stdout + refused.stderr
        assert "c4nary" not in told
        assert "password_env" in told or "raftkit.toml" in told


def test_password_references_and_values_that_look_like_passwords_are_accepted(raftkit: Any) -> None:
    assert holds_secret("redis://u:p@h/0")
    assert holds_secret("redis://h/0?a=b&Password=p")
    for text in ("redis://u@h/0?password_env=PW", "redis://h/0?password_file=/run/pw&password=", "sqlite:a=b@c.db"):
        assert not holds_secret(text), text
    raftkit("kv", "put", "site", "https://user:pass@example/?token=x")
    assert raftkit.json("kv", "get", "site")["ok"]
