"""uWSGI and gunicorn serve a class through a real balancer, while an operator follows the procedures of the manual."""

import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from waiting import until

from raftkit_http import SyncClient
from raftkit_http.client.links import DirectLink
from repository.docs.machines import section
from suites.frameworks.example_shop import Shop, installed, typed

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(300)]

STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")
NODES = {"n1": "127.0.0.1:7401", "n2": "127.0.0.1:7402", "n3": "127.0.0.1:7403"}
STOCK = {f"item{number}": number * 10**6 for number in range(1, 7)}
"""Each customer buys one item. The counts are far apart, so another customer's response is never right."""

ADDITIONS = """
import os, time

@app.get("/count/<item>")
def count(item):
    return {"left": inventory.count(item).result(), "server": os.getppid(), "worker": os.getpid()}

for _ in range(10):  # so that the workers inherit open connections of every kind
    inventory.add("sample", 1).result()
    inventory.count("sample").result()
time.sleep(0.5)  # the client's thread comes to rest before the fork
"""


def blocks(page, heading):
    return re.findall(r"^```\w+\n(.*?)^```$", section(page, heading), re.DOTALL | re.MULTILINE)


def on_loopback(configuration):
    return re.sub(r"10\.0\.0\.(\d):7401", r"127.0.0.1:740\1", configuration).replace("*:80", "127.0.0.1:8080")


def balancer_command(shop, balancer):
    _, haproxy, nginx = blocks("operate/deploy.md", "Behind a load balancer")
    if balancer == "haproxy":
        (shop.folder / "haproxy.cfg").write_text(shop.here(on_loopback(haproxy)))
        return "haproxy -db -f haproxy.cfg"
    if not STREAM_MODULE.exists():
        pytest.skip("libnginx-mod-stream is not installed")
    own = f"load_module {STREAM_MODULE}; daemon off; master_process off; pid nginx.pid; events {{}}\n"
    nginx = nginx.replace("http {", "http { access_log off;")
    (shop.folder / "nginx.conf").write_text(own + shop.here(on_loopback(nginx)))
    return "nginx -p . -c nginx.conf -e stderr"


class Operator:
    """Runs three nodes with TLS and tokens, whose machines are the folders n1 to n3."""

    def __init__(self, shop, stack):
        self.shop = shop
        self.running = {name: stack.enter_context(ExitStack()) for name in NODES}
        self.type("raftkit node init " + " ".join(f"{name}={address}" for name, address in NODES.items()))
        self.type(blocks("operate/security.md", "Tokens for programs and people")[0])
        for name in NODES:
            self.start(name)
        until(lambda: self.can_stop("n1"))

    def type(self, commands, *, check=True):
        script = (
            re.sub(r"(?m)^\$ ", "", commands).replace("scp ", "cp ").replace("root@10.0.0.$n:/var/lib/raftkit", "n$n")
        )
        endpoints = ",".join(f"https://{address}" for address in NODES.values())
        script = re.sub(
            "raftkit (status|health)", rf"\g<0> -e {endpoints} --cacert certs/ca.pem --token-file ops.token", script
        )
        shop = self.shop
        done = subprocess.run(
            ["sh", "-ec", shop.here(script)], cwd=shop.folder, env=shop.environment, capture_output=True, text=True
        )
        assert not (check and done.returncode), done.stdout + done.stderr
        return done.returncode == 0

    def start(self, name):
        command = f"raftkit node run -c {name}/raftkit.toml --state-machine import:inventory:Inventory"
        self.running[name].enter_context(self.shop.running(command, name))

    def can_stop(self, name):
        return self.type(f"raftkit health --can-stop {name}", check=False)

    def restart(self, name):
        until(lambda: self.can_stop(name))
        self.running[name].close()
        self.start(name)

    def follow(self, step):
        """Type one step of a procedure, and wait until every node has read the files that it got."""

        def reloads(name):
            return (self.shop.folder / f"{name}.log").read_text().count("read new ")

        before = {name: reloads(name) for name in NODES}
        self.type(step)
        until(lambda: "scp " not in step or all(reloads(name) > before[name] for name in NODES))


class Customers:
    """Buy without a retry, and check each response."""

    def __init__(self, shop):
        self.shop = shop
        self.left = dict(STOCK)
        self.workers = {}
        self.may_stop = threading.Event()

    def buy(self, item):
        while not self.may_stop.wait(0.02):
            assert self.shop.ask("POST", f"/take/{item}", 8080) == (200, {"left": self.left[item] - 1})
            self.left[item] -= 1
            status, found = self.shop.ask("GET", f"/count/{item}", 8080)
            assert (status, found.get("left")) == (200, self.left[item]), found
            self.workers.setdefault(found["server"], set()).add(found["worker"])

    @contextmanager
    def buying(self):
        with ThreadPoolExecutor(len(STOCK)) as pool:
            self.threads = [pool.submit(self.buy, item) for item in STOCK]
            try:
                yield
            finally:
                self.may_stop.set()
        self.raise_failure()

    def raise_failure(self):
        for thread in self.threads:
            if thread.done():
                thread.result()

    def are_served(self):
        before = dict(self.left)
        until(lambda: self.raise_failure() or all(self.left[item] <= before[item] - 8 for item in STOCK))


@pytest.mark.parametrize("balancer", ["haproxy", "nginx"])
def test_web_servers_ride_out_a_new_ca_a_new_secret_and_a_rolling_restart(tmp_path, balancer):
    for program in balancer, "uwsgi", "gunicorn":
        installed(program)
    shop = Shop(tmp_path)
    stock, app = tmp_path / "stock.py", tmp_path / "flask_app.py"
    client = shop.here(blocks("operate/deploy.md", "Behind a load balancer")[0].strip())
    stock.write_text(re.sub(r"SyncClient\(.*?\)", client, stock.read_text()))
    app.write_text(app.read_text() + ADDITIONS)

    with ExitStack() as stack:
        operator, customers = Operator(shop, stack), Customers(shop)
        assert "segments:" in (tmp_path / "n1/raftkit.toml").read_text()
        stack.enter_context(shop.running(balancer_command(shop, balancer), balancer))
        until(lambda: shop.serves(8080))
        files = {"ca": tmp_path / "certs/ca.pem", "token_file": tmp_path / "app.token"}
        job = stack.enter_context(
            SyncClient([shop.here("https://127.0.0.1:7400")], discover=False, timeout=30, **files)
        )
        for item, count in STOCK.items():
            job.call_command("add", {"item": item, "count": count})
        stack.enter_context(shop.running(typed("uwsgi") + " --disable-logging", "uwsgi"))
        stack.enter_context(shop.running(typed("--preload").replace("8000", "8001"), "gunicorn"))
        until(lambda: shop.serves(8000) and shop.serves(8001))
        until(lambda: shop.ask("GET", "/count/sample", 8080)[0] == 200)

        with job.lock("stocktaking") as held, customers.buying():
            customers.are_served()
            for step in blocks("operate/security.md", "Replace the CA") + blocks(
                "operate/security.md", "Replace a secret"
            ):
                operator.follow(step)
                customers.are_served()
            for name in NODES:
                operator.restart(name)
                customers.are_served()
            until(lambda: operator.can_stop("n1"))
            assert held.is_valid

        assert {item: job.call_query("count", {"item": item}) for item in STOCK} == customers.left
        assert [len(workers) > 1 for workers in customers.workers.values()] == [True, True]
        print(sum(STOCK.values()) - sum(customers.left.values()), "writes, and as many reads")


def test_haproxy_passes_direct_connections_on_also_when_it_reads_http(tmp_path):
    shop = Shop(tmp_path)
    configuration = "listen raftkit\n mode http\n bind 127.0.0.1:7400\n server n1 127.0.0.1:7402\n"
    (tmp_path / "haproxy.cfg").write_text(shop.here(configuration))
    url = shop.here("http://127.0.0.1:7400")
    with shop.node(), shop.running("haproxy -db -f haproxy.cfg"):
        until(lambda: shop.serves(7400))
        with SyncClient([url], discover=False, timeout=30) as client, client.lock("report"):
            [pipeline] = client._connection.client._data_path._pipelines.values()
            assert type(pipeline._connection._link) is DirectLink
