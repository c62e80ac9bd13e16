"""Patroni, unchanged, keeps one primary of PostgreSQL and loses no row, with three raftkit nodes in place of etcd."""

import base64
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from waiting import until

from raftkit_core.admin.tokens import new_token
from suites.etcd.etcd_servers import Gateways, fetch, gateways
from suites.etcd.patroni_members import SCOPE, TTL_SECONDS, Member, database_user

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(1200)]


@contextmanager
def database(programs: Path, etcd_ports: Sequence[int], token: str | None = None) -> Iterator[tuple[Member, Member]]:
    """A primary with one order in its table, and its synchronous standby."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="patroni-", ignore_cleanup_errors=True)))
        if user := database_user():
            os.chown(folder, user["user"], user["group"])
        first, second = (Member(name, folder, programs, etcd_ports, token) for name in ("first", "second"))
        for member, role in ((first, "primary"), (second, "sync")):
            member.start()
            stack.callback(lambda member=member: print(member.log.read_text()))  # shown if the test fails
            stack.callback(member.crash)
            member.becomes(role)
        first.sql("create table orders (id int); insert into orders values (1)")
        yield first, second


def leader_key(nodes: Gateways, token: str | None = None) -> dict[str, str]:
    body = {"key": base64.b64encode(f"/service/{SCOPE}/leader".encode()).decode()}
    return until(
        lambda: fetch(nodes.leader(token).port, "/v3/kv/range", body, token), "the leader key is read", ignoring=OSError
    )["kvs"][0]


def orders(member: Member) -> list[str]:
    return member.sql("select id from orders order by id").split()


def test_the_standby_takes_over_and_hands_back(clients: Path, tmp_path: Path) -> None:
    token = new_token(tmp_path / "tokens", "patroni", "write")
    with (
        gateways(tmp_path / "nodes", flags=["--insecure", "--tokens", str(tmp_path / "tokens")]) as nodes,
        database(clients, nodes.ports, token) as (first, second),
    ):
        first.crash()
        second.becomes("primary")
        assert base64.b64decode(leader_key(nodes, token)["value"]) == b"second"
        until(lambda: second.sql("select pg_is_in_recovery()") == "f", "second takes writes", ignoring=OSError)
        second.sql("insert into orders values (2)")

        first.start()
        first.becomes("sync")
        second.patronictl("switchover", "--force", "--leader", "second", "--candidate", "first")
        first.becomes("primary")
        second.becomes("replica")
        assert orders(first) == ["1", "2"]


def test_the_death_of_the_raft_leader_neither_causes_nor_prevents_a_failover(clients: Path, tmp_path: Path) -> None:
    with gateways(tmp_path / "nodes") as nodes, database(clients, nodes.ports) as (first, second):
        before = leader_key(nodes)
        assert nodes.kill(nodes.leader())
        time.sleep(1.5 * TTL_SECONDS)  # a lease that was not renewed would expire in this time
        after = leader_key(nodes)
        assert (after["create_revision"], after["lease"]) == (before["create_revision"], before["lease"])
        assert first.becomes("primary")["timeline"] == 1
        assert "demot" not in first.log.read_text().lower()
        first.sql("insert into orders values (2)")

        nodes.start_missing()
        first.crash()
        assert nodes.kill(nodes.leader())
        second.becomes("primary")
        assert base64.b64decode(leader_key(nodes)["value"]) == b"second"
        assert orders(second) == ["1", "2"]
