"""Every text file that a person saves reads the same from any editor, or its error names the cause."""

import json
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from raftkit_core.admin.tokens import new_token, read_tokens, revoke_token
from raftkit_core.config_file import load_node_file
from raftkit_core.errors import ConfigError
from raftkit_core.testing.linearizability.history import History
from raftkit_core.util import text_files
from raftkit_core.util.pem import load_own
from raftkit_core.util.text_files import FILE_BYTES_MAX, TooLarge, decode_text, read_lines, read_text

EDITORS: dict[str, Callable[[str], bytes]] = {
    "Notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "PowerShell": lambda text: b"\xff\xfe" + text.replace("\n", "\r\n").encode("utf-16-le"),
    "an old Mac": lambda text: text.replace("\n", "\r").encode(),
    "UTF-16 BE": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
}
saved_by = pytest.mark.parametrize("saved", EDITORS.values(), ids=EDITORS)


@saved_by
def test_a_node_file_reads_the_same_from_any_editor(tmp_path: Path, saved: Callable[[str], bytes]) -> None:
    path = tmp_path / "raftkit.toml"
    path.write_bytes(saved('[node]\nid = "n1"\ncluster = "Zürich"\n'))
    loaded = load_node_file(path)
    assert (loaded.node_id, loaded.cluster) == ("n1", "Zürich")


@saved_by
def test_a_tokens_file_from_any_editor_is_read_and_changed(tmp_path: Path, saved: Callable[[str], bytes]) -> None:
    path = tmp_path / "tokens"
    ops, app = new_token(path, "ops", "admin"), new_token(path, "app", "read")
    path.write_bytes(saved("# für alle\n" + path.read_text()))
    assert read_tokens(path).find(ops) is not None
    revoke_token(path, "ops")
    new_token(path, "new", "read")
    table = read_tokens(path)
    assert (table.find(ops), {token.name for token in table.tokens}) == (None, {"app", "new"})
    assert table.find(app) is not None
    assert path.read_text().startswith("# für alle\n")


@saved_by
def test_a_history_from_any_editor_is_read(tmp_path: Path, saved: Callable[[str], bytes]) -> None:
    path = tmp_path / "history.jsonl"
    history = History()
    history.call("a", "get", "k", now=0).unknown(1)
    history.save(path)
    path.write_bytes(saved(path.read_text() + "\n"))
    assert len(History.load(path)) == 1


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("a\nZürich\n".encode("latin-1"), "line 2 is not UTF-8 text"),
        ("id = 1".encode("utf-16-le"), "UTF-16 without a byte order mark"),
        (b"\xff\xfea", "line 1 is not UTF-16 text"),
    ],
)
def test_an_unreadable_file_names_the_cause(data: bytes, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        decode_text(data)


def test_json_saved_by_notepad_is_parsed(tmp_path: Path) -> None:
    (tmp_path / "contexts.json").write_bytes(EDITORS["Notepad"]('{"a": 1}\n'))
    assert json.loads(read_text(tmp_path / "contexts.json")) == {"a": 1}


def test_a_line_pasted_from_a_web_page_is_named(tmp_path: Path) -> None:
    for line, cause in (("id = “n1”", "line 2 has typographic quotation marks"), ("id\u00a0= 'n1'", "special space")):
        (tmp_path / "raftkit.toml").write_text(f"[node]\n{line}\n", encoding="utf-8")
        with pytest.raises(ConfigError) as caught:
            load_node_file(tmp_path / "raftkit.toml")
        assert cause in str(caught.value.hint)


def test_a_file_is_read_up_to_its_limit_and_refused_above_it(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"x" * FILE_BYTES_MAX)
    assert len(read_text(path)) == FILE_BYTES_MAX
    path.write_bytes(b"x" * (FILE_BYTES_MAX + 1))
    with pytest.raises(TooLarge, match="limit of 4MiB"):
        read_text(path)
    with pytest.raises(ValueError, match="limit of 4MiB"):
        load_own(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), path, None)


@pytest.mark.parametrize(("bad", "told"), [(b"x" * 11, "line 3 is larger"), (b"\xff", "line 3 is not UTF-8")])
def test_a_bad_line_is_named_by_its_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bad: bytes, told: str
) -> None:
    monkeypatch.setattr(text_files, "LINE_BYTES_MAX", 10)
    path = tmp_path / "file"
    path.write_bytes(b"\r\ngood\r\n" + bad)
    lines = read_lines(path)
    assert next(lines) == (2, "good\n")
    with pytest.raises(ValueError, match=told):
        next(lines)
