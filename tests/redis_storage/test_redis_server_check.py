"""A server that may lose confirmed writes is refused at open, and the error names the setting to change."""

from dataclasses import replace
from typing import Any

import pytest

from raftkit_core.errors import StorageError
from raftkit_core.storage.interface import LogBatch
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.vote import LeaderId, Vote
from raftkit_redis.doctor import judge
from raftkit_redis.options import RedisOptions
from raftkit_redis.server_check import ServerFacts


async def refusal(store: Any, *options: str) -> StorageError:
    with pytest.raises(StorageError) as caught:
        async with store.opened(*options):
            pass
    return caught.value


async def trusts_everysec(store: Any) -> bool:
    """Whether this server would be accepted with ``appendfsync everysec``."""
    async with store.opened() as log:
        return bool(replace(log._connection.facts, config={"appendfsync": "everysec"}).can_wait_for_fsync)


@pytest.mark.slow
@pytest.mark.claim("fault-R5", "fault-R7")
async def test_each_unsafe_setting_is_refused_with_the_command_that_corrects_it(redis_server: Any, store: Any) -> None:
    unsafe = [
        ("appendfsync", "no", "always", "appendfsync is no"),
        ("maxmemory-policy", "allkeys-lru", "noeviction", "maxmemory-policy is allkeys-lru"),
        ("proto-max-bulk-len", "1048576", "536870912", "at most 1048576 bytes"),
        ("no-appendfsync-on-rewrite", "yes", "no", "no-appendfsync-on-rewrite is yes"),
        ("appendonly", "no", "yes", "appendonly is no"),
    ]
    if not await trusts_everysec(store):
        unsafe.append(("appendfsync", "everysec", "always", "appendfsync is everysec"))
    for name, bad, good, words in unsafe:
        redis_server.command("CONFIG", "SET", name, bad)
        try:
            error = await refusal(store)
        finally:
            redis_server.command("CONFIG", "SET", name, good)
        assert words in error.message
        assert error.hint is not None
        assert f"CONFIG SET {name} {good}" in error.hint
    async with store.opened():
        pass


async def test_everysec_is_served_where_waitaof_can_wait_for_the_flush(start_redis: Any, store_at: Any) -> None:
    server = start_redis()
    store = store_at(server)
    if not await trusts_everysec(store):
        pytest.skip("not applicable: this server has no WAITAOF that waits with appendfsync everysec")
    server.command("CONFIG", "SET", "appendfsync", "everysec")
    async with store.opened() as log:
        await log.write(LogBatch(vote=Vote(LeaderId(1, "n1"))))
        assert (await log.info()).durability == "WAITAOF"
        server.kill()
        server.start(appendfsync="everysec")
        assert (await log.read_state()).vote == Vote(LeaderId(1, "n1"))


async def test_an_existing_store_is_served_with_a_warning_if_the_server_pauses_its_flushes(
    start_redis: Any, store_at: Any, caplog: pytest.LogCaptureFixture
) -> None:
    server = start_redis()
    if not server.has_waitaof():
        pytest.skip("not applicable: without WAITAOF such a server is always refused")
    store = store_at(server)
    async with store.opened() as log:
        await log.save_identity(StoreIdentity(node_id="n1", store_id="ab" * 16, cluster="test"))
        server.command("CONFIG", "SET", "no-appendfsync-on-rewrite", "yes")
        for term in (1, 2):
            await log.write(LogBatch(vote=Vote(LeaderId(term, "n1"))))
    assert caplog.text.count("CONFIG SET no-appendfsync-on-rewrite no") == 1
    async with store.opened() as log:
        assert (await log.read_state()).vote == Vote(LeaderId(2, "n1"))
    assert caplog.text.count("CONFIG SET no-appendfsync-on-rewrite no") == 2


@pytest.mark.claim("fault-R7")
async def test_relaxed_durability_accepts_a_server_without_aof_and_reports_it(start_redis: Any, store_at: Any) -> None:
    server = start_redis(appendonly="no")
    async with store_at(server).opened("durability=relaxed") as log:
        await log.write(LogBatch(vote=Vote(LeaderId(1, "n1"))))
        assert (await log.info()).durability.startswith("relaxed")


@pytest.mark.claim("fault-R7")
@pytest.mark.parametrize(
    ("product", "version", "waits"),
    [
        ("Redis", "7.2.0", True),
        ("Redis", "7.2.11", True),
        ("Redis", "7.3.240", False),  # a release candidate of 7.4
        ("Redis", "7.4.0", False),
        ("Redis", "7.4.2", False),
        ("Redis", "7.4.3", True),
        ("Redis", "8.0.0", True),
        ("Redis", "10.1", True),
        ("Redis", "?", False),
        ("Valkey", "7.2.5", True),
        ("Valkey", "8.0.0", False),
        ("Valkey", "9.1.2", False),
    ],
)
def test_waitaof_is_trusted_with_everysec_where_it_waits(product: str, version: str, waits: bool) -> None:
    facts = ServerFacts("", version, product, "standalone", "master", 0, False, True, True, has_waitaof=True)
    assert replace(facts, config={"appendfsync": "everysec"}).can_wait_for_fsync == waits
    assert replace(facts, config={"appendfsync": "always"}).can_wait_for_fsync
    assert not replace(facts, config={"appendfsync": "no"}).can_wait_for_fsync


@pytest.mark.slow
@pytest.mark.claim("fault-R7")
@pytest.mark.parametrize(("name", "bad"), [("appendonly", "no"), ("appendfsync", "everysec")])
async def test_the_next_write_fails_after_a_server_setting_becomes_unsafe(
    start_redis: Any, store_at: Any, name: str, bad: str
) -> None:
    server = start_redis()
    store = store_at(server)
    if bad == "everysec" and await trusts_everysec(store):
        pytest.skip("not applicable: this server is served with appendfsync everysec, too")
    async with store.opened() as log:
        await log.write(LogBatch(vote=Vote(LeaderId(1, "n1"))))
        server.command("CONFIG", "SET", name, bad)
        with pytest.raises(StorageError, match=f"{name} is {bad}"):
            await log.write(LogBatch(vote=Vote(LeaderId(2, "n1"))))


@pytest.mark.slow
@pytest.mark.claim("fault-R7")
async def test_open_waits_until_the_first_append_only_file_is_complete(start_redis: Any, store_at: Any) -> None:
    server = start_redis(appendonly="no")
    server.command("MSET", *(part for number in range(100) for part in (f"app:{number}", "x")))
    server.command("CONFIG", "SET", "rdb-key-save-delay", "5000")  # microseconds: the rewrite takes half a second
    server.command("CONFIG", "SET", "appendonly", "yes")
    store = store_at(server)
    assert "has not finished writing its append-only file" in (await refusal(store, "loading_timeout_ms=1")).message
    async with store.opened() as log:
        await log.write(LogBatch(vote=Vote(LeaderId(1, "n1"))))
        server.kill()
        server.start(appendonly="yes")
        assert (await log.read_state()).vote == Vote(LeaderId(1, "n1"))
    assert server.command("DBSIZE") == 101


@pytest.mark.claim("fault-R5")
async def test_policies_that_evict_only_keys_with_a_time_to_live_are_accepted(start_redis: Any, store_at: Any) -> None:
    server = start_redis(maxmemory_policy="volatile-lru")
    store = store_at(server)
    async with store.opened() as log:
        await log.write(LogBatch(vote=Vote(LeaderId(1, "n1"))))
    for key in server.command("KEYS", "*"):
        assert server.command("TTL", key) == -1


@pytest.mark.claim("fault-R3")
async def test_replicas_and_cluster_nodes_are_refused(start_redis: Any, store_at: Any, redis_server: Any) -> None:
    replica = start_redis(replicaof=f"127.0.0.1 {redis_server.port}")
    assert "is a replica" in (await refusal(store_at(replica), "durability=relaxed")).message
    clustered = start_redis(cluster_enabled="yes")
    error = await refusal(store_at(clustered), "durability=relaxed")
    assert "Cluster node" in error.message
    assert "standalone" in str(error.hint)


@pytest.mark.claim("fault-R3")
async def test_a_server_watched_by_a_sentinel_is_refused(start_redis: Any, store_at: Any) -> None:
    import redis

    server = start_redis()
    with redis.Redis(port=server.port) as client, client.pubsub() as subscription:
        subscription.subscribe("__sentinel__:hello")  # as every Sentinel does
        subscription.get_message(timeout=1)
        assert "watched by a Sentinel" in (await refusal(store_at(server))).message


@pytest.mark.claim("fault-R8")
async def test_keys_of_another_kind_are_refused_and_kept(store: Any, redis_server: Any) -> None:
    meta, log = f"{{{store.prefix}}}:meta", f"{{{store.prefix}}}:log"
    redis_server.command("SET", meta, "mine")
    assert "a string" in (await refusal(store)).message
    assert redis_server.command("GET", meta) == b"mine"
    redis_server.command("DEL", meta)
    redis_server.command("HSET", meta, "name", "mine")
    assert "raftkit wrote neither" in (await refusal(store)).message
    redis_server.command("DEL", meta)
    redis_server.command("RPUSH", log, "mine")
    assert "damaged or missing" in (await refusal(store)).message
    assert redis_server.command("LRANGE", log, 0, -1) == [b"mine"]


@pytest.mark.slow
@pytest.mark.claim("fault-R9", "threat-T15")
async def test_the_error_for_a_wrong_password_does_not_contain_it(
    start_redis: Any, store_at: Any, monkeypatch: Any
) -> None:
    server = start_redis(requirepass="right-pw")
    store = store_at(server)
    assert "refuses the user name or password" in (await refusal(store)).message
    store.url_before = store.url
    monkeypatch.setattr(store, "url", lambda *options: store.url_before(*options).replace("//", "//:wrong-pw@"))
    log = store.make()
    error = await refusal(store)
    for text in (str(error), repr(error), error.hint, repr(log), repr(vars(log)), repr(error.__cause__)):
        assert "wrong-pw" not in str(text)
    monkeypatch.undo()
    monkeypatch.setenv("LOG_PW", "right-pw")
    async with store.opened("password_env=LOG_PW") as log:
        info = await log.info()
        assert "right-pw" not in repr(info) + repr(log)
    secret = server.folder / "pw"
    secret.write_text("right-pw\n")
    async with store.opened(f"password_file={secret}"):
        pass
    assert "password_env names is not set" in (await refusal(store, "password_env=LOG_OTHER")).message


@pytest.mark.claim("fault-R9", "threat-T29")
async def test_the_error_for_a_missing_permission_names_it(start_redis: Any, store_at: Any) -> None:
    server = start_redis()
    server.command("ACL", "SETUSER", "default", "-eval", "-evalsha")
    error = await refusal(store_at(server))
    assert "may not run a command" in error.message
    assert "+@scripting" in str(error.hint)


async def test_the_error_for_an_unreachable_server_names_host_and_port(store: Any) -> None:
    store.port = 1
    error = await refusal(store)
    assert "no connection to Redis at redis://127.0.0.1:1/0" in error.message
    assert "start the server" in str(error.hint)


@pytest.mark.parametrize(
    ("save", "stops", "level"), [("3600 1", "yes", "warning"), ("3600 1", "no", "ok"), ("", "yes", "ok")]
)
def test_the_doctor_warns_of_a_server_that_stops_for_a_failed_save(save: str, stops: str, level: str) -> None:
    config = {"appendfsync": "always", "save": save, "stop-writes-on-bgsave-error": stops}
    facts = ServerFacts("", "7.2.0", "Redis", "standalone", "master", 0, False, True, True, True, config=config)
    assert judge(facts, RedisOptions("localhost", 6379, 0, "prefix", "default")).level == level


def test_the_durability_is_described_as_it_is():
    facts = ServerFacts("", "8.0.0", "Redis", "standalone", "master", 0, False, True, True, has_waitaof=True)
    described = [replace(facts, config={"appendfsync": each}).durability for each in ("always", "everysec", "no")]
    assert described == ["appendfsync always + WAITAOF", "WAITAOF", "relaxed: answered writes may be lost"]


async def test_a_waitaof_that_has_timed_out_confirms_no_write(store):
    async with store.opened() as log:
        await log.write(LogBatch(vote=Vote(LeaderId(1, "n1"))))
        session = log._connection
        session._check_proof([session._settings, [1, 0]])
        with pytest.raises(StorageError, match="did not write to disk"):
            session._check_proof([session._settings, [0, 0]])


@pytest.mark.parametrize(("durability", "asks"), [("strict", True), ("relaxed", False)])
async def test_only_a_strict_write_asks_for_the_settings(store, redis_server, durability, asks):
    async with store.opened(f"durability={durability}") as log:
        redis_server.command("CONFIG", "RESETSTAT")
        await log.write(LogBatch(vote=Vote(LeaderId(1, "n1"))))
        assert ("config|get" in str(redis_server.command("INFO", "commandstats"))) == asks
