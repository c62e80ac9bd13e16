"""Restricted tokens across nodes and restarts, with the real client; expiry, the audit log, and differing tokens."""

import asyncio
import logging
import time
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from class_forms import both_forms
from direct_connections import direct_connection
from guarded_nodes import Counters, MineRecord, Tokens, guarded_node, guarding
from served_gateway import b64
from shop import Release1

from raftkit_cli.remote.key_ranges import Selection, count_keys
from raftkit_core import Part, Replicated, command, procedure
from raftkit_core.admin import tokens as tokens_module
from raftkit_core.admin.tokens import new_token, revoke_token
from raftkit_core.errors import AccessDenied, ConfigError, LeaseNotFound
from raftkit_core.recipes import Delivery, WorkQueue
from raftkit_core.replicated.schema import Exact
from raftkit_core.requests.writes import Writes
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.keys import Compare, DeleteRange, If, KeyRange, PutRecord, Revoke
from raftkit_core.types.kv import Put
from raftkit_http.server import access as access_module

pytestmark = pytest.mark.slow


@pytest.mark.real_io
@pytest.mark.parametrize("machine", ["kv", "sqlite-kv:kv.db"])
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_owners_outlast_a_restart(tmp_path: Path, machine: str, has_snapshot: bool) -> None:
    tokens = Tokens(tmp_path)
    options = {"storage": "segments:log", "state_machine": machine, "data_dir": tmp_path}
    async with guarded_node(tokens, **options) as node, node.client("theirs") as theirs:
        url = node.raft.metrics().value.membership.membership.nodes["n1"].peer
        await theirs.lease_grant(600)
        await theirs.kv_put("theirs/a", b"1", ttl=600)
        leases = [lease.id for lease in await theirs.lease_list()]
        assert len(leases) == 2
        session = (await node.ask("theirs", "POST", "/v1/sessions", {"ttl_ms": 600_000})).data["session"]
        if has_snapshot:
            node.raft.trigger().snapshot()
            await node.raft.wait(30).metrics(lambda metrics: metrics.snapshot is not None, "a snapshot")
    async with guarded_node(tokens, url=url, **options) as node:
        for who, status in (("mine", 403), ("theirs", 200), ("write", 200)):
            assert (await node.ask(who, "POST", "/v1/sessions/keep-alive", {"session": session})).status == status
            for lease in leases:
                assert (await node.ask(who, "POST", "/v1/leases/keep-alive", {"id": lease})).status == status


async def test_a_node_that_lags_learns_the_owner_first(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path)
    async with memory_cluster() as cluster:
        leader = await cluster.leader()
        follower = next(each for each in cluster.rafts.values() if each is not leader)
        async with guarding(leader, tokens) as first, guarding(follower, tokens) as lagging:
            await follower.read(lambda _: None)
            cluster.hub.isolate(follower.id)
            lease = (await first.ask("theirs", "POST", "/v1/leases", {"ttl_ms": 600_000})).data["id"]
            session = (await first.ask("theirs", "POST", "/v1/sessions", {})).data["session"]
            asked = asyncio.gather(
                lagging.ask("mine", "POST", "/v1/leases/revoke?timeout_ms=30000", {"id": lease}),
                lagging.ask("mine", "POST", "/v1/sessions/close?timeout_ms=30000", {"session": session}),
                lagging.ask("theirs", "POST", "/v1/leases/keep-alive?timeout_ms=30000", {"id": lease}),
            )
            await asyncio.sleep(0.05)
            cluster.hub.heal()
            assert [reply.status for reply in await asked] == [403, 403, 200]


async def test_an_id_that_is_not_given_out_yet_is_refused_before_the_log(tmp_path: Path) -> None:
    """Another program could get that id before the command is applied. Nor can a client of etcd choose an id."""
    async with guarded_node(Tokens(tmp_path)) as node, node.client("mine") as mine:
        lease = await mine.lease_grant(600)
        applied = node.raft.metrics().value.applied_index
        with pytest.raises(LeaseNotFound):
            await mine.lease_revoke(lease.id + 1)
        session = {"session": f"{node.raft.cluster_id}-{applied + 1}"}
        assert "SESSION_EXPIRED" in (await node.ask("mine", "POST", "/v1/sessions/close", session)).text
        assert (await node.ask("theirs", "POST", "/v3/lease/grant", {"ID": lease.id, "TTL": 5})).status == 501
        assert node.raft.metrics().value.applied_index == applied


async def test_the_retry_of_a_revocation_gets_its_first_result(tmp_path: Path) -> None:
    async with guarded_node(Tokens(tmp_path)) as node:
        lease = (await node.ask("mine", "POST", "/v1/leases", {"ttl_ms": 600_000})).data["id"]
        session = (await node.ask("mine", "POST", "/v1/sessions", {})).data["session"]
        once = {"Raftkit-Session": session, "Raftkit-Serial": "1"}
        first, second = [await node.ask("mine", "POST", "/v1/leases/revoke", {"id": lease}, **once) for _ in range(2)]
        assert first.data == second.data


async def test_neither_the_owner_header_nor_a_nonce_gives_away_a_session(tmp_path: Path) -> None:
    async with guarded_node(Tokens(tmp_path)) as node:
        opened = {}
        for who, host in (("theirs", "db1"), ("mine", "db1%20(theirs)"), ("mine", "db1"), ("mine", "h" * 255)):
            reply = await node.ask(who, "POST", "/v1/sessions", {"nonce": "same"}, **{"Raftkit-Owner": f"1@{host}"})
            opened[reply.data["session"]] = who
        assert len(opened) == 4
        for session, owner in opened.items():
            for who in ("mine", "theirs"):
                reply = await node.ask(who, "POST", "/v1/sessions/keep-alive", {"session": session})
                assert reply.status == (200 if who == owner else 403)
        listed = (await node.ask("theirs", "GET", "/v1/sessions")).data
        assert (listed["total"], [each["host"] for each in listed["sessions"]]) == (1, ["db1 (theirs)"])


async def test_a_lease_hides_keys_that_an_unrestricted_token_has_attached(tmp_path: Path) -> None:
    async with guarded_node(Tokens(tmp_path)) as node, node.client("mine") as mine:
        lease = await mine.lease_grant(600)
        await mine.kv_put("mine/a", b"1", lease=lease)
        await node.raft.kv_put("theirs/a", b"1", lease=lease)
        assert (await mine.lease_status(lease, keys=True)).keys == ("mine/a",)


async def test_the_client_fails_only_the_denied_calls_of_a_frame(tmp_path: Path) -> None:
    async with guarded_node(Tokens(tmp_path)) as node, node.client("mine") as mine:
        keys = [f"{owner}/{number}" for number in range(20) for owner in ("mine", "theirs")]
        for call in (lambda key: mine.kv_put(key, b"1"), mine.kv_get):
            outcomes = await asyncio.gather(*map(call, keys), return_exceptions=True)
            assert [isinstance(each, Exception) for each in outcomes] == [False, True] * 20
            assert all(isinstance(each, AccessDenied) for each in outcomes[1::2])
        async with mine.lock("mine/report"):
            with pytest.raises(AccessDenied, match="lock/theirs/report"):
                await mine.lock("theirs/report").acquire()


@pytest.mark.real_io
async def test_writes_of_a_socket_keep_their_order_while_a_lease_is_looked_up(tmp_path: Path) -> None:
    options = {"storage": "segments:log", "state_machine": "sqlite-kv:kv.db", "data_dir": tmp_path}
    async with guarded_node(Tokens(tmp_path), **options) as node:
        lease = (await node.ask("mine", "POST", "/v1/leases", {"ttl_ms": 600_000})).data["id"]
        commands = [PutRecord("mine/a", b"", lease), Put("mine/a", b"")] * 10
        async with node.http.ws_connect(node.url + "/v1/ws", headers=node.headers("mine")) as socket:
            for number, each in enumerate(commands):
                await socket.send_bytes(msgspec.msgpack.encode([number, "write", msgspec.msgpack.encode(each)]))
            answers = sorted([msgspec.msgpack.decode(await socket.receive_bytes()) for _ in commands])
        indexes = [data["log_index"] for _, _, data in answers]
        assert indexes == sorted(indexes)


async def test_a_list_pages_through_several_prefixes(tmp_path: Path) -> None:
    async with guarded_node(Tokens(tmp_path, ("d/", "b/", "b/x"))) as node:
        for key in ("a", "b/1", "b/x", "b/y", "c", "d/1", "d/2", "e"):
            await node.raft.kv_put(key, b"")
        pages = [(await node.ask("mine", "GET", f"/v1/kv?limit=2&after={after}")).data for after in ("", "b/x", "d/1")]
        assert [([item["key"] for item in page["items"]], page["more"]) for page in pages] == [
            (["b/1", "b/x"], True),
            (["b/y", "d/1"], True),
            (["d/2"], False),
        ]
        async with node.client("mine") as mine:
            assert await count_keys(mine, Selection(), "linearizable") == 5, "as raftkit kv list does"


async def test_a_machine_without_keys_or_methods_is_closed_to_restricted_tokens(tmp_path: Path) -> None:
    async with guarded_node(Tokens(tmp_path), state_machine=Release1()) as node:
        sale = {"command": {"type": "sell", "item": "mine", "count": 1}}
        assert [(await node.ask(who, "POST", "/v1/write", sale)).status for who in ("mine", "write")] == [403, 200]


class Office(Replicated, run_on="all"):
    mine: WorkQueue[str]
    theirs: WorkQueue[str]


@both_forms(Office)
async def test_a_prefix_allows_one_queue_and_no_receipt_of_another(tmp_path: Path, kind) -> None:
    async with (
        guarded_node(Tokens(tmp_path, ("mine.",)), state_machine=kind) as node,
        node.client("mine") as first,
        node.client("theirs") as second,
    ):
        mine, theirs = kind(first), kind(second)
        await theirs.theirs.put("secret")
        foreign = await theirs.theirs.take()
        job, _ = await asyncio.gather(mine.mine.take(timeout=30), mine.mine.put("own"))
        for call in (lambda: mine.theirs.ack(foreign.receipt), mine.theirs.counts, mine.theirs.take):
            with pytest.raises(AccessDenied):
                await call()
        assert not await mine.mine.ack(foreign.receipt)
        assert await mine.mine.ack(job.receipt)
        assert await theirs.theirs.ack(foreign.receipt)


class LoggedQueue(WorkQueue[str]):
    @procedure
    async def take(self, **options) -> Delivery[str]:
        return await super().take(**options)


class Floor(Part):
    jobs: LoggedQueue


class Factory(Replicated, run_on="all"):
    jobs: WorkQueue[str]
    others: WorkQueue[str]
    floor: Floor


@both_forms(Factory)
@pytest.mark.parametrize("name", ["jobs", "floor.jobs"])
async def test_a_token_for_take_can_wait_take_and_give_up_and_nothing_else(tmp_path: Path, kind, name: str) -> None:
    async with (
        guarded_node(Tokens(tmp_path, (f"{name}.take",)), state_machine=kind) as node,
        node.client("mine") as client,
    ):
        worker, inside = attrgetter(name)(kind(client)), attrgetter(name)(kind(node.raft))
        taking = asyncio.ensure_future(worker.take())
        await inside.counts().until(lambda counts: counts.waiting == 1, timeout=30)
        await inside.put("job")
        job = await taking
        assert job.item == "job"

        taking = asyncio.ensure_future(worker.take())
        await inside.counts().until(lambda counts: counts.waiting == 1, timeout=30)
        taking.cancel()
        await asyncio.wait([taking])
        assert (await inside.counts()).waiting == 0

        await inside.put("another's job")
        foreign = await inside.try_take()
        guessable = foreign.receipt.partition("-")[2]
        for call in (
            lambda: worker._claim(guessable, 30, False),
            lambda: worker._withdraw(guessable),
            lambda: worker._withdraw("a" * 1000),
            lambda: worker.put("job"),
            lambda: worker.ack(job.receipt),
            lambda: worker._make_ready(job.id),
            lambda: worker._wake(1),
            worker.try_take,
            worker.counts,
        ):
            with pytest.raises(AccessDenied):
                await call()
        with pytest.raises(AccessDenied, match=r"the method .others\.take"):
            await kind(client).others.take()


class Recording(Counters):
    @command
    def mine_put(self, record: MineRecord) -> int:
        return record.count

    @command
    def theirs_put(self, record: MineRecord) -> None:
        self.count += 100


@pytest.mark.parametrize("knows_level", [True, False])
async def test_a_follower_judges_the_calls_that_it_passes_on(tmp_path: Path, monkeypatch, knows_level: bool) -> None:
    async with memory_cluster(["n1"], learners=["n2"], machine=Recording) as cluster:
        follower = cluster.raft("n2")
        await follower.read(lambda _: None, timeout=60)
        monkeypatch.setattr(Writes, "may_have_missed_switch", lambda _: not knows_level)
        async with guarding(follower, Tokens(tmp_path)) as node, node.client("mine") as client:
            counters = Recording(client)
            await counters.mine_add()
            assert await counters.mine_put(MineRecord(7)) == 7
            for call in (counters.theirs_add, lambda: counters.theirs_put(MineRecord(7))):
                with pytest.raises(AccessDenied, match="the method 'theirs_"):
                    await call()
            assert await counters.mine_get() == [MineRecord(1)]


async def test_a_call_that_names_two_methods_or_none_runs_no_foreign_one(tmp_path: Path) -> None:
    pack = msgspec.msgpack.encode
    mine, theirs = (pack("type") + pack(name) for name in ("mine_add", "theirs_add"))
    bodies = [b"\x82" + mine + theirs, b"\x82" + theirs + mine, pack({}), pack({"type": ""})]
    async with guarded_node(Tokens(tmp_path), state_machine=Counters) as node:
        for body in bodies:
            assert (await node.frame("mine", "write", body)).status in (400, 403)
        assert await Counters(node.raft).mine_get() == [MineRecord(0)]
        for body in bodies:  # in a wrapper, the leader chooses the method by the name that was judged
            await node.frame("mine", "write", pack(Exact(msgspec.Raw(body))))
        assert (await Counters(node.raft).mine_get())[0].count < 100


async def test_an_unknown_method_suggests_no_hidden_one(tmp_path: Path) -> None:
    async with guarded_node(Tokens(tmp_path, ("their_",)), state_machine=Counters) as node:
        for who, is_suggested in (("write", True), ("mine", False)):
            reply = await node.ask(who, "POST", "/v1/commands/their_add", {})
            assert (reply.status, "theirs_add" in reply.text) == (404, is_suggested)


async def test_an_expired_token_is_refused_also_on_an_open_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens, expires = Tokens(tmp_path), datetime.now(UTC) + timedelta(days=1)
    tokens["guest"] = new_token(tokens.path, "guest", "write", expires=expires)
    frame = msgspec.msgpack.encode([1, "writes", [None, [[0, 0, msgspec.msgpack.encode(Put("a", b""))]]]])
    async with (
        guarded_node(tokens) as node,
        node.http.ws_connect(node.url + "/v1/ws", headers=node.headers("guest")) as socket,
        direct_connection(node.url, node.headers("guest")) as direct,
    ):
        for now, is_valid in ((time.time(), True), (expires.timestamp(), False)):
            monkeypatch.setattr(tokens_module, "time", SimpleNamespace(time=lambda now=now: now))
            await socket.send_bytes(frame)
            assert msgspec.msgpack.decode(await socket.receive_bytes())[1] is is_valid
            for request in (frame, msgspec.msgpack.encode([1, "reads", ["linearizable", ["a"]]])):
                await direct.send(request)
                assert msgspec.msgpack.decode(await direct.receive())[1] is is_valid
            reply = await node.ask("guest", "GET", "/v1/status")
            assert (reply.status, "'guest' expired" in reply.text) == ((200, False) if is_valid else (401, True))
            login = await node.ask(None, "POST", "/v3/auth/authenticate", {"password": tokens["guest"]})
            assert (login.status == 200) is is_valid


async def test_range_deletions_and_revocations_are_audited(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raftkit.audit")
    async with guarded_node(Tokens(tmp_path)) as node, node.client("write") as client:
        lease = (await client.lease_grant(600)).id
        await client.kv_put("leased", b"", lease=lease)
        for key in ("a/1", "a/2", "b", "mine/1"):
            await client.kv_put(key, b"")
        await client.kv_delete("single")
        await client.kv_delete_range(KeyRange.of_prefix("a/"))
        never = DeleteRange(KeyRange())
        await client.kv_if([Compare("x", "version", "==", 0)], [If((), [DeleteRange(KeyRange("b", "d"))])], [never])
        await node.frame("write", "write", msgspec.msgpack.encode(Revoke(lease)))
        await node.ask("mine", "POST", "/v3/kv/deleterange", {"key": b64("mine/"), "range_end": b64("mine0")})
        await node.ask("mine", "POST", "/v1/delete-range", {"prefix": ""})
        await node.ask("backup", "POST", "/v1/snapshot", {})
    assert [
        each.getMessage().replace(" from 127.0.0.1", "") for each in caplog.records if each.name == "raftkit.audit"
    ] == [
        "write: delete the keys that begin with 'a/': 2 deleted",
        "write: delete the keys from 'b' to 'd': 1 deleted",
        f"write: revoke the lease {lease}: 1 deleted",
        "mine: delete the keys that begin with 'mine/': 1 deleted",
        "mine: delete all keys: ACCESS_DENIED, outcome not_applied",
        "backup: POST /v1/snapshot 200",
    ]


async def test_the_verdict_names_a_node_that_missed_a_revocation(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path)
    async with memory_cluster() as cluster, AsyncExitStack() as stack:
        await cluster.leader()
        nodes = [await stack.enter_async_context(guarding(raft, tokens)) for raft in cluster.rafts.values()]

        async def differences() -> list[str]:
            verdict = (await nodes[0].ask("monitor", "GET", "/v1/cluster")).data["verdict"]
            return [part for part in verdict.split("; ") if "tokens" in part]

        assert await differences() == []
        revoke_token(tokens.path, "mine")
        for node in nodes[:2]:
            node.access.refresh()
        assert await differences() == ["the access tokens differ between n1+n2 and n3"]
        tokens.path.write_text("# in another order\n" + "\n".join(reversed(tokens.path.read_text().splitlines())))
        nodes[2].access.refresh()
        assert await differences() == []


async def test_an_oversized_tokens_file_is_read_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tokens, reads = Tokens(tmp_path), []
    read = access_module.read_changed_tokens
    monkeypatch.setattr(access_module, "read_changed_tokens", lambda path: reads.append(path) or read(path))
    async with guarded_node(tokens) as node:
        tokens.path.write_text("".join(f"device-{number} read sha256:{number:064x}\n" for number in range(8000)))
        for _ in range(3):
            with pytest.raises(ConfigError, match="8000 tokens, more than 1000"):
                node.access.refresh()
        assert len(reads) == 1
        assert (await node.ask("read", "GET", "/v1/status")).status == 200
