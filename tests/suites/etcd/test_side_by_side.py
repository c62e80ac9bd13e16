"""Patroni and tooz, unchanged, share three nodes with a restricted token each, and cannot reach each other's data."""

import base64
import subprocess
import urllib.error
from pathlib import Path

import pytest
from waiting import until

from raftkit_core.admin.tokens import new_token
from suites.etcd.etcd_servers import fetch, gateways
from suites.etcd.test_client_suites import TOOZ, run_suite
from suites.etcd.test_patroni import database, leader_key, orders

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(1200)]

HOLDER = """
import sys
from tooz import coordination

coordinator = coordination.get_coordinator(sys.argv[1], b"holder")
coordinator.start(start_heart=True)
coordinator.join_group_create(b"workers")
with coordinator.get_lock(b"report"):
    print("held", flush=True)
    sys.stdin.readline()
coordinator.stop()
"""


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def below(prefix: str) -> dict[str, str]:
    return {"key": b64(prefix), "range_end": b64(prefix[:-1] + "0")}


def assert_out_of_reach(port: int, token: str, own_prefix: str, prefix: str, record: dict[str, str]) -> None:
    """``token`` can do nothing with the keys below ``prefix``, or with the lease of ``record``, one of them."""
    key, lease = {"key": record["key"]}, {"ID": record["lease"]}
    for path, body in [
        ("kv/range", key),
        ("kv/range", {"key": b64("\0"), "range_end": b64("\0")}),
        ("kv/put", key),
        ("kv/put", {"key": b64(own_prefix + "guest"), "lease": record["lease"]}),
        ("kv/deleterange", below(prefix)),
        ("kv/txn", {"compare": [key]}),
        ("kv/txn", {"failure": [{"request_delete_range": key}]}),
        ("watch", {"create_request": below(prefix)}),
        ("lease/keepalive", lease),
        ("lease/timetolive", lease),
        ("lease/revoke", lease),
    ]:
        with pytest.raises(urllib.error.HTTPError, match="403"):
            fetch(port, f"/v3/{path}", body, token)
    own_leases = fetch(port, "/v3/lease/leases", {}, token)["leases"]
    assert own_leases
    assert lease not in own_leases


def test_patroni_and_tooz_share_a_cluster_and_are_kept_apart(clients: Path, tmp_path: Path) -> None:
    tokens, netrc = tmp_path / "tokens", tmp_path / "netrc"
    patroni = new_token(tokens, "patroni", "write", prefixes=["/service/"])
    tooz = new_token(tokens, "tooz", "write", prefixes=["/tooz/", "tooz/"])
    netrc.write_text(f"machine 127.0.0.1 login tooz password {tooz}\n")
    with (
        gateways(tmp_path / "nodes", flags=["--insecure", "--tokens", str(tokens)]) as nodes,
        database(clients, nodes.ports, patroni) as (first, second),
    ):
        leader = nodes.leader(tooz)
        port = next(each for each in nodes.ports if each != leader.port)
        command = [clients / "python", "-c", HOLDER, f"etcd3+http://127.0.0.1:{port}"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, env={"NETRC": str(netrc)}, **pipes) as holder:
            assert holder.stdout.readline() == "held\n"
            primary = leader_key(nodes, patroni)
            (lock,) = fetch(port, "/v3/kv/range", below("/tooz/"), tooz)["kvs"]
            assert nodes.kill(leader)
            nodes.start_missing()
            for each in nodes.ports:
                until(
                    lambda each=each: fetch(each, "/v3/lease/leases", {}, tooz),
                    "the node has its state",
                    ignoring=OSError,
                )
                assert_out_of_reach(each, tooz, "/tooz/", "/service/", primary)
                assert_out_of_reach(each, patroni, "/service/", "/tooz/", lock)
            assert fetch(port, "/v3/kv/range", below("/tooz/"), tooz)["kvs"] == [lock]
            holder.communicate("\n", timeout=60)
        assert holder.returncode == 0

        # The test that is left out deletes a key outside tooz's prefixes, by a method that only tests call.
        suite = (*TOOZ[:2], f"{TOOZ[2]} and not test_watch_join_group_disappear")
        assert run_suite(clients, tmp_path, port, *suite, NETRC=str(netrc)) == "64 passed, 17 skipped"
        assert leader_key(nodes, patroni)["lease"] == primary["lease"]
        first.crash()
        second.becomes("primary")
        assert orders(second) == ["1"]
