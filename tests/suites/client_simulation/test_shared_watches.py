"""Streams of one prefix come, go, lag and lose their rights. Each must get exactly the changes that it may see.

The streams are read from plain sockets, because a ``Client`` would hide a repeated change or a broken stream.
"""

import asyncio
import json
import re
from collections import Counter
from functools import partial
from random import Random

import pytest
import simulated_network
from seeding import seeds

from raftkit_core.admin.tokens import new_token, revoke_token
from raftkit_core.errors import QuorumNotEnough
from raftkit_core.kv.watch import KvWatch
from raftkit_core.types.divergence import DIGEST, Divergence
from raftkit_core.types.keys import DeleteRange, KeyRange
from raftkit_core.types.kv import Put
from raftkit_core.types.security import Security
from raftkit_http.api import shared_watches
from raftkit_http.api.streams import Stream
from raftkit_http.protocol.settings import Address
from raftkit_http.routes import watch
from raftkit_http.routes.table import attach
from raftkit_http.server.access import Access
from raftkit_http.server.app import HttpServer
from suites.client_simulation.test_client_guarantees import simulate

pytestmark = pytest.mark.slow


class Reader(asyncio.Protocol):
    """One stream. It speaks HTTP/1.0 as nginx does, or HTTP/1.1 with chunks."""

    def __init__(self, token, prefix, first):
        self.token = token
        self.prefix = prefix
        self.first = first
        self.received = bytearray()

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.received += data

    def events(self, kinds):
        body = re.sub(rb"\r\n[0-9a-f]+\r\n", b"", self.received)
        return [json.loads(data) for data in re.findall(rb"event: (?:%b)\ndata: (.*)\n\n" % kinds, body)]

    def changes(self):
        return [(each["revision"], each["key"]) for each in self.events(b"put|delete")]


class Served:
    def __init__(self, world, raft, folder):
        self.raft = raft
        self.file = folder / "tokens"
        names = "kept", "revoked", "narrowed"
        self.secrets = {name: new_token(self.file, name, "read", prefixes=["a", f"z{name}"]) for name in names}
        self.access = Access(Security(tokens=self.file))
        self.address = world.network.ip_of("user"), 7500
        self.readers = []

    async def open(self, token="kept", prefix="a", back=0, version="1.1"):
        reader = Reader(token, prefix, max(self.position + 1 - back, 1))
        await asyncio.get_running_loop().create_connection(lambda: reader, *self.address)
        head = f"GET /v1/watch?prefix={prefix}&from_revision={reader.first} HTTP/{version}\r\nHost: localhost\r\n"
        reader.transport.write(f"{head}Authorization: Bearer {self.secrets[token]}\r\n\r\n".encode())
        self.readers.append(reader)
        return reader

    @property
    def position(self):
        return self.raft.watch().position


def play(folder, scene):
    async def around(world, host):
        served = Served(world, host.raft, folder)
        server = HttpServer(Address(*served.address))
        api = attach(server, host.raft, access=served.access)
        await server.start()
        try:
            await scene(served, host)
            for reader in served.readers:
                reader.transport.abort()
            await asyncio.sleep(3)
            assert not api.shared_watches
            assert "shared watch" not in {task.get_name() for task in asyncio.all_tasks()}
        finally:
            for reader in served.readers:
                reader.transport.abort()
            await server.close()

    simulate(around)


async def write_something(raft, random):
    draw = random.random()
    if draw < 0.03:  # one revision with more changes than a watch takes at once
        for part in range(3):
            await raft.kv_transaction([Put(f"ab/{part}/{number}", b"") for number in range(90)])
        await raft.write(DeleteRange(KeyRange.of_prefix("ab/")))
    elif draw < 0.2:
        await raft.kv_transaction([Put(key, b"") for key in ("a1", "ab", "other")])
    else:
        size = random.choices([1, 3000, 40_000], [20, 5, 1])[0]
        await raft.kv_put(random.choice(["a1", "ab", "other"]), b"v" * size)


async def come_and_go(random, served, _):
    truth = served.raft.watch("a", 1)
    allowed_up_to = {}
    for step in range(40):
        if step == 20:
            revoke_token(served.file, "revoked")
            served.file.write_text(served.file.read_text().replace("prefix=a prefix=znarrowed", "prefix=ab"))
            assert served.access.refresh()
            allowed_up_to = dict.fromkeys([("revoked", "a"), ("revoked", "ab"), ("narrowed", "a")], served.position)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(random.randint(1, 3)):
                tasks.create_task(write_something(served.raft, random))
            if step < 12 or random.random() < 0.3:
                token = list(served.secrets)[step % 3] if step < 12 else "kept"
                await served.open(token, *map(random.choice, (["a", "ab"], [0, 0, 9, 1], ["1.0", "1.1"])))
        transport = random.choice(served.readers).transport
        random.choices([transport.abort, transport.pause_reading, transport.resume_reading], [1, 3, 5])[0]()
        await asyncio.sleep(random.choice([0, 0, 0.001, 0.3]))
    for reader in served.readers:
        reader.transport.resume_reading()
    await asyncio.sleep(3)
    changes = []
    while events := await truth.take(timeout=1):
        changes += [(each.revision, each.key) for each in events]
    for reader in served.readers:
        last = allowed_up_to.get((reader.token, reader.prefix), served.position)
        expected = [(at, key) for at, key in changes if reader.first <= at <= last and key.startswith(reader.prefix)]
        ends = [each["code"] for each in reader.events(b"end")]
        has_left = reader.transport.is_closing() and not ends
        found = reader.changes()
        assert found == (expected[: len(found)] if has_left or ends else expected)
        assert has_left or ends == ["ACCESS_DENIED"] * (last < served.position)


@pytest.fixture
def writes(monkeypatch):
    """Counts the shared writes by whether they succeeded. Streams soon lag, and a change takes several steps."""
    counts = Counter()
    send = Stream.send_at_once

    def counted(stream, data):
        is_sent = send(stream, data)
        counts[is_sent] += 1
        return is_sent

    monkeypatch.setattr(Stream, "send_at_once", counted)
    monkeypatch.setattr(shared_watches, "STEP_STREAMS", 1)
    monkeypatch.setattr(simulated_network, "WINDOW_BYTES", 4096)
    return counts


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.thorough(unless="^0$")
def test_streams_that_come_go_lag_and_lose_their_rights_get_exactly_their_changes(tmp_path, writes, seed):
    play(tmp_path, partial(come_and_go, Random(seed)))
    assert writes[True] > 20
    assert writes[False]


BUGS = {
    "a served stream keeps its position": (KvWatch, "skip_to", lambda self, position: None),
    "rights are not checked": (watch._SharingStream, "_write", lambda self, data, _: self._stream.send_at_once(data)),
    "a woken stream skips its change": (shared_watches.SharedWatch, "_settled", property(lambda _: None, lambda *_: 0)),
    "a late stream is served at once": (shared_watches.SharedWatch, "_taken", property(lambda _: 0, lambda *_: 0)),
}


@pytest.mark.parametrize("bug", BUGS)
@pytest.mark.thorough(unless="rights are not checked")
def test_a_planted_bug_is_found(tmp_path, writes, monkeypatch, bug):
    monkeypatch.setattr(*BUGS[bug], raising=False)
    with pytest.raises(AssertionError):
        play(tmp_path, partial(come_and_go, Random(0)))


def test_a_change_is_encoded_once_after_many_of_other_keys_and_a_stop_ends_all_streams(tmp_path, monkeypatch):
    async def scene(served, host):
        served.raft.watch()._ring._max_entries = 5
        readers = [await served.open() for _ in range(5)]
        await asyncio.sleep(1.5)
        for _ in range(30):
            await served.raft.kv_put("other", b"")
        large = await served.raft.kv_put("a", bytes(40_000))
        await asyncio.sleep(0.1)
        encoded.clear()
        small = await served.raft.kv_put("a", b"")
        await asyncio.sleep(0.1)
        assert len(encoded) == 1
        await host.stop()
        await asyncio.sleep(0.1)
        for reader in readers:
            assert reader.changes() == [(large.revision, "a"), (small.revision, "a")]
            assert [each["code"] for each in reader.events(b"end")] == ["STOPPED"]

    encoded = []
    encode = watch._change_frame
    monkeypatch.setattr(watch, "_change_frame", lambda event: encoded.append(event) or encode(event))
    play(tmp_path, scene)


@pytest.mark.parametrize("streams", [1, 3])
def test_idle_streams_send_their_progress_on_time_without_waking_a_task(tmp_path, monkeypatch, streams):
    async def scene(served, _):
        readers = [await served.open() for _ in range(streams)]
        await asyncio.sleep(0.5)
        change = await served.raft.kv_put("a", b"")
        await asyncio.sleep(0.1)
        takes.clear()
        other = await served.raft.kv_put("other", b"")
        for seconds, count in (9.7, 0), (0.3, 1), (9.7, 1), (0.3, 2):
            await asyncio.sleep(seconds)
            for reader in readers:
                assert reader.changes() == [(change.revision, "a")]
                assert [each["revision"] >= other.revision for each in reader.events(b"progress")[1:]] == [True] * count
        assert not takes

    takes = []
    for owner, name in (KvWatch, "take"), (watch._SharingStream, "_take"):
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given, _m=method, **more: takes.append(1) or _m(*given, **more))
    play(tmp_path, scene)


@pytest.mark.parametrize(
    ("fault", "code"),
    [
        (lambda served: revoke_token(served.file, "revoked"), "ACCESS_DENIED"),
        (lambda served: served.file.write_text(served.file.read_text().replace("=a ", "=b ")), "ACCESS_DENIED"),
        (lambda served: setattr(served.raft._core, "isolated", Divergence("n1", DIGEST, 0, 0)), "DIVERGED"),
        (lambda served: setattr(served.raft._core.contact, "check", out_of_contact), "NO_QUORUM"),
        (lambda served: new_token(served.file, "another", "read"), None),
    ],
)
def test_an_idle_stream_ends_within_a_second_if_it_must(tmp_path, fault, code):
    async def scene(served, _):
        reader = await served.open("revoked")
        await asyncio.sleep(2.5)
        fault(served)
        served.access.refresh()
        await asyncio.sleep(1.1)
        assert [each["code"] for each in reader.events(b"end")] == [code] * (code is not None)
        if code is None:
            change = await served.raft.kv_put("a", b"")
            await asyncio.sleep(0.1)
            assert reader.changes() == [(change.revision, "a")]
        served.raft._core.isolated = None
        vars(served.raft._core.contact).pop("check", None)

    play(tmp_path, scene)


def out_of_contact():
    raise QuorumNotEnough("it hears no leader")
