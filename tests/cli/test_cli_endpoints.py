"""Endpoints come from the first of: -e, RAFTKIT_ENDPOINTS, the current context, ./raftkit.toml, the default."""

from pathlib import Path
from typing import Any

import pytest

from raftkit_cli.invocation.contexts import all_contexts, forget_directory, members_of, remember_members, save_context
from raftkit_cli.invocation.endpoints import resolve
from raftkit_cli.invocation.options import Invocation
from raftkit_core import errors


def test_each_source_wins_over_the_next(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    invocation = Invocation()
    assert resolve(invocation).endpoints == ["http://127.0.0.1:7401"]

    Path("raftkit.toml").write_text('[bootstrap]\ninitial_cluster = { n1 = "http://toml:1", n2 = "http://toml:2" }\n')
    assert resolve(invocation).endpoints == ["http://toml:1", "http://toml:2"]

    save_context("local", endpoints=["http://context:1"], directory=tmp_path)
    assert resolve(invocation).endpoints == ["http://context:1"]

    monkeypatch.setenv("RAFTKIT_ENDPOINTS", "http://env:1, env:2")
    assert resolve(invocation).endpoints == ["http://env:1", "http://env:2"]

    invocation.endpoints = ("http://flag:1",)
    assert resolve(invocation).endpoints == ["http://flag:1"]


def test_a_named_context_wins_over_the_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    save_context("one", endpoints=["http://one:1"], directory=tmp_path / "1")
    save_context("two", endpoints=["http://two:1"], directory=tmp_path / "2")
    monkeypatch.setenv("RAFTKIT_ENDPOINTS", "http://env:1")
    invocation = Invocation()
    invocation.context = "one"
    assert resolve(invocation).endpoints == ["http://one:1"]


def test_a_cluster_that_was_stopped_is_forgotten(tmp_path: Path) -> None:
    save_context("local", endpoints=["http://context:1"], directory=tmp_path)
    forget_directory(tmp_path)
    assert resolve(Invocation()).endpoints == ["http://127.0.0.1:7401"]


def test_a_file_about_one_node_gives_its_advertised_address() -> None:
    path = Path("raftkit.toml")
    path.write_text('[network]\nurl = "http://0.0.0.0:7401?advertise=https://n1:7401&insecure=true"\n')
    assert resolve(Invocation()).endpoints == ["https://n1:7401"]
    path.write_text('[client]\nendpoints = ["http://a:1"]\n[network]\nurl = "http://127.0.0.1:9"\n')
    assert resolve(Invocation()).endpoints == ["http://a:1"]


@pytest.mark.parametrize(
    ("more", "ca"),
    [("", "ca.pem"), ("[client]\nca = 'own.pem'", "own.pem"), ("clients_cert = 'public.pem'", None)],
    ids=["as the peers", "[client] wins", "clients see another certificate"],
)
def test_commands_beside_a_nodes_file_trust_its_ca(more: str, ca: str | None) -> None:
    Path("raftkit.toml").write_text(f"[network]\nurl = 'https://n1:7401'\n[security]\nca = 'ca.pem'\n{more}\n")
    assert resolve(Invocation()).ca == (None if ca is None else Path(ca))


@pytest.fixture
def prod(tmp_path: Path) -> dict[str, Path]:
    """Set up the current context, with one endpoint, a CA, a token and saved member addresses."""
    files = {"ca": tmp_path / "ca.pem", "token_file": tmp_path / "ops.token"}
    files["token_file"].write_text("c4nary\n")
    save_context("prod", endpoints=["https://n1:7501"], **files)
    remember_members("prod", ["https://n1:7501"], ["https://n1:7501", "https://n2:7501"])
    return files


@pytest.mark.parametrize(
    ("words", "has_files"),
    [
        ({"endpoints": ("https://N2:7501/",)}, True),
        ({"endpoints": ("https://stranger:7501",)}, False),
        ({"endpoints": ("https://n2:7501", "https://stranger:7501")}, False),
        ({"endpoints": ("https://n4:7501",), "context": "prod", "names_cluster": True}, True),
        ({"endpoints": ("https://stranger:7501",), "context": "prod"}, False),  # by RAFTKIT_CONTEXT
        ({"endpoints": ("https://stranger:7501",), "context": "gone"}, False),
    ],
)
def test_a_token_goes_to_its_own_cluster_only(prod: dict[str, Path], words: dict[str, Any], has_files: bool) -> None:
    invocation = Invocation()
    vars(invocation).update(words)
    target = resolve(invocation)
    assert target.endpoints == list(words["endpoints"])
    assert (target.ca, target.token_file) == ((prod["ca"], prod["token_file"]) if has_files else (None, None))


def test_the_hint_names_the_context_whose_token_was_not_sent(prod: dict[str, Path], raftkit: Any) -> None:
    raftkit.cluster.failure = errors.AccessDenied("a token is needed", hint="--token-file FILE")
    denied = raftkit.json("status", code=7)
    assert "--context prod" in denied["error"]["hint"]
    raftkit("--context", "prod", "status")
    assert raftkit.cluster.options[-1]["token"] == "c4nary"


def test_the_token_of_a_file_given_by_c_is_sent_to_an_explicit_endpoint(raftkit: Any, tmp_path: Path) -> None:
    (tmp_path / "t").write_text("c4nary")
    Path("nodes.toml").write_text(f'[client]\nendpoints = ["fake://n9"]\ntoken_file = "{tmp_path.as_posix()}/t"\n')
    assert raftkit("-c", "nodes.toml", "status").exit_code == 0
    assert raftkit.cluster.endpoints == [["fake://n1"]]
    assert raftkit.cluster.options[-1]["token"] == "c4nary"


def test_changing_a_context_keeps_what_is_not_named(prod: dict[str, Path], raftkit: Any) -> None:
    told = raftkit("context", "set", "prod", endpoint="https://n5:7501").stdout
    assert str(prod["token_file"]) in told
    raftkit("context", "set", "prod", "--cacert", "new.pem", endpoint=None)
    context = all_contexts()[1]["prod"]
    assert context["endpoints"] == ["https://n5:7501"]
    assert context["token_file"] == str(prod["token_file"])
    assert context["ca"] == str(Path("new.pem").absolute())


@pytest.mark.parametrize("empty", ["", " ", ","])
def test_an_empty_endpoint_never_means_another_cluster(prod: dict[str, Path], raftkit: Any, empty: str) -> None:
    for words in (["-e", empty, "kv", "put", "k", "v"], ["kv", "put", "k", "v", "-e", empty]):
        refused = raftkit.json(*words, code=2, endpoint=None)
        assert "-e names no node" in refused["error"]["message"]
    assert raftkit.cluster.calls == []


def test_a_context_learns_its_members(raftkit: Any) -> None:
    """The members are fetched once, even if the command does not need them, and updated when a response lists different
    members."""
    save_context("demo", endpoints=["fake://n1"])
    assert raftkit("kv", "put", "k", "v", endpoint=None).exit_code == 0
    assert members_of("demo", ["fake://n1"]) == ["fake://n1", "fake://n2", "fake://n3"]
    del raftkit.cluster.members["n3"]
    raftkit("kv", "get", "k", endpoint=None)
    assert members_of("demo", ["fake://n1"]) == ["fake://n1", "fake://n2", "fake://n3"], "nobody asked again"
    raftkit("status", endpoint=None)
    assert members_of("demo", ["fake://n1"]) == ["fake://n1", "fake://n2"]
    assert raftkit.cluster.remembered == [[], *2 * [["fake://n1", "fake://n2", "fake://n3"]]]
    assert members_of("demo", ["fake://n7"]) is None, "other endpoints may be another cluster"


def test_an_unknown_context_lists_the_known_ones(raftkit: Any, tmp_path: Path) -> None:
    save_context("local", endpoints=["fake://n1"], directory=tmp_path)
    document = raftkit.json("status", "--context", "nowhere", code=9, endpoint=None)
    assert "known: local" in document["error"]["message"]


def test_a_damaged_context_file_is_a_clear_error(raftkit: Any, tmp_path: Path) -> None:
    (tmp_path / "config").mkdir()
    (tmp_path / "config" / "contexts.json").write_text("{")
    document = raftkit.json("status", code=9, endpoint=None)
    assert "contexts.json" in document["error"]["message"]
    assert raftkit("status").exit_code == 0  # a command with -e does not need the damaged file


def test_several_endpoints_may_be_given_before_or_after_the_subcommand(raftkit: Any) -> None:
    raftkit("kv", "get", "k", "-e", "fake://n1,fake://n2", "-e", "fake://n3", endpoint="fake://ignored")
    assert raftkit.cluster.endpoints == [["fake://n1", "fake://n2", "fake://n3"]]


def test_an_endpoint_with_an_unknown_scheme_exits_9(raftkit: Any) -> None:
    document = raftkit.json("kv", "get", "k", code=9, endpoint="carrier-pigeon://roof")
    assert document["error"]["code"] == "UNKNOWN_SCHEME"
