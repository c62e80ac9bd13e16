"""Token files: storage, revocation, invalid lines."""

from pathlib import Path

import pytest
from systems import has_mode

from raftkit_core.admin import tokens as tokens_module
from raftkit_core.admin.tokens import new_token, parse_tokens, read_tokens, revoke_token
from raftkit_core.errors import ConfigError
from raftkit_core.types.security import Security
from raftkit_http.peer.network import HttpNetworkFactory
from raftkit_http.protocol.settings import HttpSettings
from raftkit_http.server.access import Access


@pytest.mark.claim("threat-T19")
def test_a_token_is_stored_as_a_hash_in_a_private_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "tokens"
    secrets = [new_token(path, name, "read") for name in ("a", "b", "c")]
    assert has_mode(path, 0o600)
    assert not any(secret in path.read_text() for secret in secrets)
    assert all(len(secret) > 40 for secret in secrets)
    compared: list[tuple[bytes, bytes]] = []
    compare = tokens_module.hmac.compare_digest

    def counting(one: bytes, other: bytes) -> bool:
        compared.append((one, other))
        return compare(one, other)

    monkeypatch.setattr(tokens_module.hmac, "compare_digest", counting)
    table = read_tokens(path)
    for secret in (*secrets, "wrong"):
        compared.clear()
        found = table.find(secret)
        assert (found is None) == (secret == "wrong")
        assert len(compared) == 3, "every token is compared, whichever it is"
    assert "digest" not in repr(table.tokens)


def test_revoking_a_token_keeps_the_rest_of_the_file(tmp_path: Path) -> None:
    path = tmp_path / "tokens"
    path.write_text("# ours\n")
    first, second = new_token(path, "first", "read"), new_token(path, "second", "admin")
    revoke_token(path, "first")
    assert path.read_text().startswith("# ours\n")
    assert read_tokens(path).find(first) is None
    found = read_tokens(path).find(second)
    assert found is not None
    assert found.role == "admin"
    with pytest.raises(ConfigError, match="has no token 'first'"):
        revoke_token(path, "first")


@pytest.mark.parametrize(
    "text",
    ["ops admin", "ops root sha256:" + "0" * 64, "ops admin sha256:xyz", "raftkit_secret-in-the-wrong-file", "\x00"],
)
def test_an_invalid_line_is_reported_by_number_and_not_shown(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match="line 2") as caught:
        parse_tokens("# fine\n" + text)
    assert text not in str(caught.value)
    hash_ = "sha256:" + "0" * 64
    with pytest.raises(ConfigError, match="already"):
        parse_tokens(f"a read {hash_}\na admin {hash_}")
    with pytest.raises(ConfigError, match="cannot be read"):
        read_tokens(tmp_path / "missing")
    with pytest.raises(ConfigError, match="not a valid name for a token"):
        new_token(tmp_path / "tokens", "a b", "read")


def test_an_invalid_file_leaves_the_former_tokens_valid(tmp_path: Path) -> None:
    path = tmp_path / "tokens"
    new_token(path, "a", "read")
    access = Access(Security(tokens=path))
    assert not access.refresh()
    for cut_off in ("half a li", "", "\n"):
        path.write_text(cut_off)
        with pytest.raises(ConfigError):
            access.refresh()
        assert access._table is not None
        assert [token.name for token in access._table.tokens] == ["a"]


def test_revoking_the_last_token_ends_all_access_and_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "tokens"
    secret = new_token(path, "a", "read")
    access = Access(Security(tokens=path))
    revoke_token(path, "a")
    with caplog.at_level("INFO", "raftkit.audit"):
        assert access.refresh()
    assert access._table is not None
    assert access._table.find(secret) is None
    assert "no longer valid: a" in caplog.text
    Access(Security(tokens=path))
    assert "no client has access" in caplog.text


def test_an_unusable_file_is_logged_once_per_reload(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "tokens"
    new_token(path, "a", "read")
    factory = HttpNetworkFactory(HttpSettings.parse("http://127.0.0.1:0", Security(tokens=path)))
    path.write_text("")
    for _ in range(3):
        factory._read_changed_files()
    assert caplog.text.count("the former tokens stay in use") == 1
    factory.reload()
    assert caplog.text.count("the former tokens stay in use") == 2
