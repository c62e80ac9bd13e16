"""What a user of Redis or etcd types is refused with the right command, and a failed first start can be corrected."""

from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from raftkit_core.admin.tokens import new_token
from raftkit_core.errors import AccessDenied
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.security import Security
from raftkit_http import SyncClient


@pytest.mark.parametrize(
    ("typed", "instead"),
    [
        ("kv set a b", "kv put"),
        ("put a b", "kv put"),
        ("kv setex a 10 b", "--ttl"),
        ("kv set a b EX 10", "--ttl"),
        ("kv put a b EX 10", "--ttl"),
        ("kv decr a", "--by -1"),
        ("endpoint health", "raftkit health"),
        ("lease timetolive 1", "lease show"),
        ("kv increment a 5", "--by"),
        ("kv increment a -5", "--by"),
        ("kv get --prefix a", "kv list"),
        ("call add --n 2", "n=VALUE"),
        ("local restart", "local down"),
        ("kv put a -5", "-- -5"),
    ],
)
def test_the_hint_says_what_to_type(raftkit, typed, instead):
    result = raftkit(*typed.split())
    assert result.exit_code == 2
    assert instead in result.stderr
    assert "Did you mean" not in result.stderr


def test_a_star_is_explained_unless_it_is_part_of_a_key(raftkit):
    assert "raftkit kv list a/" in raftkit("kv", "list", "a/*").stderr
    raftkit("kv", "put", "a/*", "b")
    assert raftkit("kv", "list", "a/*").stderr == ""


@pytest.mark.slow
def test_expire_and_ttl_tell_a_missing_key_from_a_permanent_one(raftkit, serving):
    with serving() as url:

        def run(line):
            return raftkit("kv", *line.split(), endpoint=url)

        assert run("ttl a").exit_code == run("expire a 1m").exit_code == 3
        run("put a b")
        assert run("expire a 0s").exit_code == 2
        assert run("ttl a").stdout == "permanent\n"
        assert run("expire a 1m").stdout == "ok\n"
        assert 30 < float(run("ttl a").stdout) <= 60
        assert run("get a").stdout == "b"


@pytest.mark.slow
def test_a_restricted_token_gains_no_right_by_them(serving, tmp_path):
    tokens = [new_token(tmp_path / "tokens", name, "write", prefixes=["a/"]) for name in ("ann", "bob")]
    with (
        serving(security=Security(tokens=tmp_path / "tokens")) as url,
        SyncClient([url], token=tokens[0]) as ann,
        SyncClient([url], token=tokens[1]) as bob,
    ):
        ann.kv_put("a/1", b"")
        assert ann.kv_expire("a/1", 60)
        assert ann.kv_ttl("a/1") <= 60
        for call, *arguments in (ann.kv_expire, "b", 60), (ann.kv_ttl, "b"), (bob.kv_ttl, "a/1"):
            with pytest.raises(AccessDenied):
                call(*arguments)

        ended = bob.lease_grant(60).id
        bob.lease_revoke(ended)
        for token, key, status in (tokens[0], "a/1", 200), (tokens[1], "a/1", 403), (tokens[0], "b", 403):
            with closing(HTTPConnection(urlsplit(url).netloc)) as http:
                http.request("GET", f"/v1/leases/{ended}?key={key}", headers={"Authorization": f"Bearer {token}"})
                assert http.getresponse().status == status


@pytest.mark.process
@pytest.mark.parametrize("mistake", ["--storage redis", "--state-machine redis-kv"])
def test_a_first_start_can_be_corrected_only_until_something_is_stored(raftkit, mistake):
    port, closed = free_ports(2)

    def up(flags):
        return raftkit(*f"local up --nodes 1 --base-port {port} {flags}".split(), endpoint=None)

    try:
        assert up(f"{mistake}://127.0.0.1:{closed}").exit_code != 0
        corrected = up("--storage sqlite:raft.db --state-machine kv")
        assert corrected.exit_code == 0, corrected.stderr
    finally:
        raftkit("local", "down", endpoint=None)
    assert "has --storage sqlite:raft.db" in up("--storage segments:log").stderr


@pytest.mark.process
@pytest.mark.parametrize("mistake", ["--storage redis", "--state-machine redis-kv"])
def test_only_a_cluster_whose_first_start_has_failed_forgets_its_options(raftkit, mistake):
    port, closed = free_ports(2)

    def up(flags=""):
        return raftkit(*f"local up --dir data --nodes 1 --base-port {port} {flags}".split(), endpoint=None)

    def down():
        raftkit("local", "down", "--dir", "data", endpoint=None)

    try:
        assert [up(f"{mistake}://127.0.0.1:{closed}").exit_code != 0 for _ in range(2)] == [True, True]
        corrected = up()
        assert corrected.exit_code == 0, corrected.stderr
        assert f"no longer hold: {mistake.split()[0]}" in corrected.stderr
        down()
        Path("data").rename("former")
        assert up("--storage sqlite:raft.db --cluster kept").exit_code == 0
        down()
        assert raftkit.json("local", "up", "--dir", "data", endpoint=None)["data"]["cluster"] == "kept"
    finally:
        down()
