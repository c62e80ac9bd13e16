"""Three FastAPI processes go through five rolling deploys and a roll-back under load. No release declares anything."""

import itertools
import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from waiting import until

from raftkit_core.testing.ports import free_ports

pytestmark = pytest.mark.frameworks

FIRST_RELEASE = Path(__file__).with_name("rolling_deploys")

# Each release maps old text to new text. The hundreds of a price tell which release has computed it.
BODY = {"uuid4(), price_of(item)": "uuid4(), price_of(item) + 100"}
HELPER = {"randint(100, 199)": "randint(200, 299)"}
PARAMETERS_AND_RESULT = {
    "item: str) -> Receipt": "item: str, fee: int = 200) -> Receipt",
    "price_of(item) + 100": "price_of(item) + fee",
    "    key: UUID\n    price: int\n": "    key: UUID\n    price: int\n    fee: int = 0\n",
    "return Receipt(key, price)": "return Receipt(key, price, fee)",
    "def remind(self, key: UUID)": "def remind(self, key: UUID, times: int = 1)",
    "self.reminded[key] += 1": "self.reminded[key] += times",
    ".remind(key)": ".remind(key, times=1)",
}
ATTRIBUTE_AND_FIELD = {
    "    tier: Tier\n": '    tier: Tier\n    note: str = ""\n',
    "    revenue: int = 0\n": "    revenue: int = 0\n    noted: set[UUID]\n",
    '"revenue": self.revenue': '"revenue": self.revenue, "noted": self.noted',
}
THEIR_USE = {
    "fee: int = 200": "fee: int = 300",
    "self.revenue += price": 'self.revenue += price; self.orders[key].note = "wrapped"; self.noted.add(key)',
}
ENUM_MEMBER = {'    PLAIN = "plain"\n': '    PLAIN = "plain"\n    GOLD = "gold"\n'}
ITS_USE = {"fee: int = 300": "fee: int = 400", "Tier.PLAIN": "Tier.GOLD"}
DEPLOYS = [BODY, HELPER, PARAMETERS_AND_RESULT, ATTRIBUTE_AND_FIELD | THEIR_USE, ENUM_MEMBER | ITS_USE]
RELEASES = [DEPLOYS[:count] for count in range(6)]
ROLL_BACK = [*RELEASES[3], ATTRIBUTE_AND_FIELD, ENUM_MEMBER]
"""The methods from before the last two deploys, with the types that those have added."""


class Server:
    def __init__(self, folder, port, peers):
        self._folder, self._port, self._peers = folder, port, peers
        self._process = None
        folder.mkdir()

    def start(self, release):
        files = {path.name: path.read_text() for path in FIRST_RELEASE.glob("*.py")}
        for old, new in itertools.chain.from_iterable(edit.items() for edit in release):
            (name,) = (name for name, text in files.items() if old in text)
            files[name] = files[name].replace(old, new)
        for name, text in files.items():
            (self._folder / name).write_text(text)
        command = [sys.executable, "-m", "uvicorn", "web:app", "--port", str(self._port), "--no-access-log"]
        environment = os.environ | {"NODE": self._folder.name, "PEERS": " ".join(self._peers)}
        with (self._folder / "log").open("a") as log:
            self._process = subprocess.Popen(command, cwd=self._folder, env=environment, stdout=log, stderr=log)

    def stop(self):
        self._process.terminate()
        assert self._process.wait(60) in (0, -15)

    def kill(self):
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            print((self._folder / "log").read_text())

    def ask(self, method, path):
        with closing(HTTPConnection("127.0.0.1", self._port, timeout=60)) as connection:
            connection.request(method, path)
            answer = connection.getresponse()
            body = answer.read()
        if answer.status == 409 and b"election_timeout_max_ms" in body:
            return self.ask(method, path)  # a busy machine has held the command up, and it has changed nothing
        assert answer.status == 200, body
        return json.loads(body)

    def is_ready(self):
        assert self._process.poll() is None, "the server has ended"
        with suppress(ConnectionRefusedError):
            return self.ask("GET", "/pending")


@pytest.fixture
def servers(tmp_path):
    pytest.importorskip("fastapi")
    ports = free_ports(6)
    peers = [f"http://127.0.0.1:{port}" for port in ports[3:]]
    servers = [Server(tmp_path / f"n{number}", port, peers) for number, port in enumerate(ports[:3], 1)]
    yield servers
    for server in servers:
        server.kill()


@pytest.mark.timeout(900)
def test_five_rolling_deploys_and_a_roll_back_lose_and_double_nothing(servers):
    for server in servers:
        server.start(RELEASES[0])
    until(lambda: all(server.is_ready() for server in servers), "the first start")
    receipts, numbers, is_over = {}, itertools.count(), threading.Event()
    in_use = {server: threading.Lock() for server in servers}  # a load balancer drains a server before it stops

    def order_from(server):
        """Every request must succeed."""
        while not is_over.wait(0.1):
            with in_use[server]:
                item = f"item{next(numbers)}"
                receipts[item] = server.ask("POST", f"/orders/{item}")

    def await_orders(hundreds):
        known = len(receipts)

        def have_arrived():
            for customer in customers:
                assert not customer.done(), customer.exception()
            return sum(each["price"] // 100 == hundreds for each in list(receipts.values())[known:]) >= 30

        until(have_arrived, f"prices from {hundreds}00 on")

    with ThreadPoolExecutor() as pool:
        customers = [pool.submit(order_from, server) for server in servers]
        try:
            await_orders(1)
            for turn, (release, hundreds) in enumerate([*zip(RELEASES[1:], range(2, 7), strict=True), (ROLL_BACK, 4)]):
                for server in servers[turn % 3 :] + servers[: turn % 3]:
                    with in_use[server]:
                        assert min(server.ask("GET", "/pending")) > 0, "jobs and timers must be pending"
                        server.stop()
                        server.start(release)
                        until(server.is_ready, "the restart")
                await_orders(hundreds)
        finally:
            is_over.set()
    for customer in customers:
        customer.result()

    until(lambda: servers[0].ask("GET", "/pending") == [0, 0], "the jobs and timers")
    books, *others = [server.ask("GET", "/books") for server in servers]
    noted = set(books.pop("noted"))
    assert [(set(each.pop("noted")), each) for each in others] == [(noted, books)] * 2
    orders = books["orders"]
    promised = {receipt["key"]: (item, receipt["price"]) for item, receipt in receipts.items()}
    assert {key: (order["item"], order["price"]) for key, order in orders.items()} == promised
    assert books["revenue"] == sum(price for _, price in promised.values())
    assert books["shipped"] == books["reminded"] == dict.fromkeys(orders, 1)
    assert noted == {key for key, order in orders.items() if order["note"]}
    assert {(order["price"] // 100, order["note"], order["tier"]) for order in orders.values()} == {
        *[(hundreds, "", "plain") for hundreds in range(1, 5)],
        (5, "wrapped", "plain"),
        (6, "wrapped", "gold"),
    }
    print(f"{len(orders)} orders")
