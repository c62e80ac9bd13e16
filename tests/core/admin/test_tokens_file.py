"""Concurrent changes of the tokens file do not undo each other, and its lines keep a token's restrictions."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import pytest

from raftkit_core.admin import tokens as tokens_module
from raftkit_core.admin.tokens import changing, new_token, parse_tokens, read_tokens, revoke_token
from raftkit_core.errors import ConfigError

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="POSIX locks")


@pytest.mark.slow
def test_concurrent_token_creations_and_revocations_all_take_effect(tmp_path: Path) -> None:
    path = tmp_path / "tokens"
    for number in range(8):
        new_token(path, f"old{number}", "read")

    def work(number: int) -> list[str]:
        made = [new_token(path, f"new{number}-{step}", "write") for step in range(4)]
        revoke_token(path, f"old{number}")
        return made

    with ThreadPoolExecutor(8) as pool:
        secrets = [secret for made in pool.map(work, range(8)) for secret in made]
    table = read_tokens(path)
    assert {token.name for token in table.tokens} == {f"new{a}-{b}" for a in range(8) for b in range(4)}
    assert all(table.find(secret) is not None for secret in secrets)
    assert [entry.name for entry in tmp_path.iterdir()] == ["tokens"], "nothing is left behind"


@pytest.mark.slow
def test_a_writer_times_out_on_the_file_lock_and_readers_do_not_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tokens_module, "FILE_LOCK_TIMEOUT", 0.05)
    path = tmp_path / "tokens"
    new_token(path, "ops", "admin")
    with changing(path):
        with pytest.raises(ConfigError, match="another process"):
            new_token(path, "app", "read")
        with pytest.raises(ConfigError, match="another process"):
            revoke_token(path, "ops")
        assert [token.name for token in read_tokens(path).tokens] == ["ops"]
    new_token(path, "app", "read")


def test_a_missing_folder_is_named_in_the_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=str(tmp_path / "none")):
        new_token(tmp_path / "none" / "tokens", "ops", "admin")
    assert os.listdir(tmp_path) == []


def test_restrictions_are_read_back_and_revoked_with_their_line(tmp_path: Path) -> None:
    path, expires = tmp_path / "tokens", datetime(2040, 1, 31, tzinfo=UTC)
    secret = new_token(path, "app", "write", prefixes=["é %41#=/", "b/", "b/c"], expires=expires)
    token = read_tokens(path).find(secret)
    assert (token.prefixes, token.expires) == (("b/", "é %41#=/"), expires)
    assert not parse_tokens("#" + path.read_text()).tokens, "such a line can be commented out too"
    revoke_token(path, "app")
    assert not read_tokens(path).tokens


@pytest.mark.parametrize(
    ("role", "rest"),
    [
        ("write", "prefix="),
        ("write", "prefix=%ff"),
        ("write", "prefix=a%0A"),
        ("write", "prefix=a prefx=b"),
        ("write", "methods=a"),
        ("write", "expires=soon"),
        ("write", "expires=2040-01-01 expires=2050-01-01"),
        ("write", " ".join(f"prefix={number}/" for number in range(33))),
        ("admin", "prefix=a"),
        ("backup", "prefix=a"),
    ],
)
def test_a_restriction_that_is_not_understood_refuses_the_file(role: str, rest: str) -> None:
    with pytest.raises(ConfigError, match="line 1"):
        parse_tokens(f"#since-0.1.15 app {role} sha256:{'0' * 64} {rest}")
