"""Classes that store values which Python or a library might spell differently. The archives in ``pythons/`` hold their
data: nothing here may change.

``python awkward_values.py NAME FOLDER`` writes one store with the release that this Python has.
"""

import asyncio
import enum
import os
import socket
import sys
from collections import OrderedDict
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface, ip_network
from pathlib import Path, PurePosixPath, PureWindowsPath
from uuid import UUID

from pydantic import (
    AnyUrl,
    BaseModel,
    EmailStr,
    HttpUrl,
    IPvAnyAddress,
    IPvAnyInterface,
    IPvAnyNetwork,
    NameEmail,
    PostgresDsn,
)

from raftkit_core import Config, Node, Replicated, SnapshotPolicy, command, open_raft, query

CONFIG = Config(
    snapshot_policy=SnapshotPolicy.LogsSinceLast(10_000),
    heartbeat_interval_ms=40,
    leader_lease_ms=300,
    election_timeout_min_ms=300,
    election_timeout_max_ms=500,
)
HUB = "memory:awkward"
IDS = ("n1", "n2", "n3")


class Colour(enum.Enum):
    RED = "r'é\"d"
    ALIAS = RED


class Rights(enum.Flag):
    READ = 1
    WRITE = 2
    BOTH = 3
    OWN = 8


class Bits(enum.IntFlag):
    LOW = 1
    HIGH = 8


class Peer(BaseModel, frozen=True):
    address: IPvAnyAddress


class Rule(BaseModel):
    network: IPvAnyNetwork = ip_network("::ffff:0:0/96")
    note: str = ""


class Sample(BaseModel):
    addresses: list[IPvAnyAddress]
    either: IPv4Address | IPv6Address | None
    names: dict[IPv6Address, str]
    networks: list[IPvAnyNetwork]
    interfaces: list[IPvAnyInterface]
    urls: list[AnyUrl]
    site: HttpUrl
    database: PostgresDsn
    emails: list[EmailStr]
    senders: list[NameEmail]
    path: Path
    posix_paths: list[PurePosixPath]
    windows_paths: list[PureWindowsPath]
    moments: list[datetime]
    days: list[date]
    times: list[time]
    durations: list[timedelta]
    decimals: list[Decimal]
    floats: list[float]
    id: UUID
    colour: Colour
    rights: list[Rights]
    bits: list[Bits]
    order: OrderedDict[str, int] = OrderedDict(b=1, a=2)


def mapped(number):
    return ip_address(f"::ffff:192.0.2.{number}")


def sample(number):
    addresses = ["::ffff:0:0", "::ffff:1:0", "::ffff:1.2.3.4%x", "::1.2.3.4", "fe80::1%eth0", "1:0:0:2:0:0:0:3", "::"]
    windows_paths = ["c:a", "//a/b", "//?/C:/", "//?/UNC/a/b", "//./x/y", "C:\\a\\.\\b\\", "é:a", ""]
    return Sample(
        addresses=[mapped(number), ip_address("10.0.0.1"), *map(ip_address, addresses)],
        either=mapped(number),
        names={mapped(number): "mapped"},
        networks=[*map(ip_network, ["::ffff:192.0.2.0/120", "fe80::%e/64", "10.0.0.0/255.0.0.0"])],
        interfaces=[*map(ip_interface, ["::ffff:192.0.2.1/120", "fe80::1%e/64", "10.0.0.1/8"])],
        urls=["https://a.example/^|[]{}`' é?^|'` é#^|` é", "http://[::ffff:1.2.3.4]/", "data:a  #f", "http://0x7f.1"],
        site="https://faß.bücher.example:443",
        database="postgres://u:p@a:1,b:2/d?x=1",
        emails=["a@EXAMPLE.com", "e\u0301@xn--bcher-kva.de"],
        senders=["Zoë <zoe@bücher.de>", '"a@b" <a@example.com>', "ABUSE@example.com"],
        path=Path("a//b/./é"),
        posix_paths=[*map(PurePosixPath, ["", "//a", "///a", "..", "a\\b"])],
        windows_paths=[*map(PureWindowsPath, windows_paths)],
        moments=[datetime.min, datetime(2020, 1, 1, 1, 1, 1, 100), datetime(1, 1, 2, tzinfo=UTC)],
        days=[date.min, date.max],
        times=[time(1, 2, 3, 5000), time(1, tzinfo=timezone(timedelta(minutes=-61)))],
        durations=[timedelta(-1, 1, 1), timedelta(0), timedelta(days=999_999)],
        decimals=[*map(Decimal, ["1E+30", "-0", "0E-9", "1.50", "0.0000001"])],
        floats=[-0.0, 1e22, 0.1 + 0.2],
        id=UUID(int=number),
        colour=Colour.ALIAS,
        rights=[~Rights.READ, Rights(0), Rights.BOTH],
        bits=[~Bits.LOW, Bits(64)],
    )


class Content(BaseModel):
    samples: dict[int, Sample]
    banned: frozenset[Peer]
    visits: list[tuple[Peer, dict[str, int]]]
    rules: list[Rule]


class Awkward(Replicated):
    samples: dict[int, Sample]
    banned: set[Peer]
    visits: dict[Peer, dict[str, int]]
    rules: dict[str, Rule] = {"first": Rule(network=ip_network("::ffff:10.0.0.0/104")), "default": Rule()}  # noqa: RUF012
    wait: timedelta = timedelta(days=-1, microseconds=1)
    price: Decimal = Decimal("1E+2")
    rights: Rights = Rights.READ | Rights.OWN

    @command
    def add(self, number: int, value: Sample, peer: Peer) -> None:
        self.samples[number] = value
        self.banned.add(peer)
        self.visits[peer] = {"count": 1}
        self.rules[str(number)] = Rule()
        self.after(seconds=3600, key=peer).remove(number, peer)

    @command
    def change(self, number: int, peer: Peer) -> None:
        self.samples[number].floats.append(1.0)
        self.visits[peer]["count"] += 1
        self.rules["first"].note += "+"

    @command
    def remove(self, number: int, peer: Peer) -> bool:
        del self.samples[number], self.visits[peer], self.rules[str(number)]
        self.banned.remove(peer)
        return self.cancel_timer(peer)

    @query
    def content(self) -> Content:
        visits = [(peer, dict(counts)) for peer, counts in self.visits.items()]
        return Content(samples=dict(self.samples), banned=self.banned, visits=visits, rules=[*self.rules.values()])


class OnLeader(Awkward, name="awkward/1", run_on="leader"):
    pass


class OnEveryNode(Awkward, name="awkward/1", run_on="all"):
    pass


async def play_round(awkward, number):
    """Add two of everything, change one of them, and remove what the round before has added first."""
    for each in (2 * number, 2 * number + 1):
        await awkward.add(each, sample(each), Peer(address=mapped(each)))
    await awkward.change(2 * number + 1, Peer(address=mapped(2 * number + 1)))
    return number == 0 or await awkward.remove(2 * number - 2, Peer(address=mapped(2 * number - 2)))


def content_after(rounds):
    kept = [each for each in range(2 * rounds) if each % 2 or each == 2 * rounds - 2]
    samples = {each: sample(each) for each in kept}
    for each in kept:
        samples[each].floats += [1.0] * (each % 2)
    return Content(
        samples=samples,
        banned=frozenset(Peer(address=mapped(each)) for each in kept),
        visits=[(Peer(address=mapped(each)), {"count": 1 + each % 2}) for each in kept],
        rules=[Rule(network=ip_network("::ffff:10.0.0.0/104"), note="+" * rounds), *[Rule()] * (1 + len(kept))],
    )


ROUNDS = 4
STORES = {
    "cluster-killed": (OnLeader, IDS),
    "leader-stopped": (OnLeader, IDS[:1]),
    "every-node-stopped": (OnEveryNode, IDS[:1]),
    "every-node-killed": (OnEveryNode, IDS[:1]),
}


def opened(kind, folder, node_id):
    return open_raft(
        node_id, state_machine=kind, storage="segments:log", network=HUB, data_dir=folder / node_id, config=CONFIG
    )


async def build_snapshot(raft):
    await raft.read(lambda _: None)
    applied = raft.metrics().value.last_applied.index
    raft.trigger().snapshot()
    await raft.wait(60).metrics(lambda now: bool(now.snapshot and now.snapshot.index >= applied), "a snapshot")


async def write_store(name, folder):
    """In a cluster, n1 and n2 have snapshots of different rounds. n3 has none, and misses the last two rounds."""
    kind, ids = STORES[name]
    rafts = [await opened(kind, folder, node_id) for node_id in ids]
    await rafts[0].initialize({node_id: Node(f"{HUB}/{node_id}") for node_id in ids})
    for number in range(ROUNDS):
        assert await play_round(kind(rafts[0], timeout=60), number)
        if number < len(ids[:2]):
            await build_snapshot(rafts[number])
        if number == 1 and len(ids) > 1:
            await rafts[2].read(lambda _: None)
            await rafts[2].shutdown()
    assert await kind(rafts[0], timeout=60).content() == content_after(ROUNDS)
    if name.endswith("killed"):
        os._exit(0)
    await rafts[0].shutdown()


if __name__ == "__main__":
    socket.gethostname = lambda: "n1.example"
    asyncio.run(write_store(sys.argv[1], Path(sys.argv[2])))
