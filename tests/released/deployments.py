"""Small programs in the places where regressions have hidden. Any release can run them:

    python deployments.py PROGRAM FOLDER

It prints the outcome of each step as JSON: "ok", or the error. ``test_deployments.py`` judges them.
"""

import asyncio
import getpass
import json
import logging
import os
import subprocess
import sys
import time
import urllib.request
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from random import Random

import trustme

from raftkit_core import Config, Node, open_raft
from raftkit_core.storage.memory import MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.testing import run_virtual
from raftkit_core.testing.ports import free_ports
from raftkit_core.testing.virtual_time import VirtualClock
from raftkit_http import SyncClient

HOSTS = ("h1", "h2", "h3")
GROUPS = {"east": ("h2", "h1", "h3"), "west": ("h3",)}
outcomes = {}


def step(name, work):
    try:
        work()
        outcomes[name] = "ok"
    except Exception as error:
        outcomes[name] = f"{type(error).__name__}: {error}"


def expect(found, wanted):
    assert found == wanted, f"{found!r} instead of {wanted!r}"


# --- behind nginx -----------------------------------------------------------------------------------------------------


async def host(folder, name, members):
    """Serve the groups of one host. Each has a cluster name of its own."""

    async def serve(group):
        config = Config(cluster=group, election_timeout_min_ms=1000, election_timeout_max_ms=2000)
        first = {each: Node(*members[each]) for each in GROUPS[group]}
        place = {"network": members[name][0], "data_dir": folder / name / group, "storage": "segments:log"}
        async with open_raft(name, group=group, config=config, initial_cluster=first, **place) as raft:
            await raft.stopped()

    await asyncio.gather(*(serve(group) for group, hosts in GROUPS.items() if name in hosts))


def nginx_command(folder, nodes, proxies, other_paths):
    ca = trustme.CA()
    ca.cert_pem.write_to_path(folder / "ca.pem")
    ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "proxy.pem")
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    lines = [f"{kind}_temp_path {folder}/{kind};" for kind in kinds]
    lines += [f"access_log off; ssl_certificate {folder}/proxy.pem; ssl_certificate_key {folder}/proxy.pem;"]
    lines += ["proxy_http_version 1.1; proxy_set_header Host $host; proxy_set_header Upgrade $http_upgrade;"]
    lines += ["proxy_set_header Connection $http_connection;"]
    for name in HOSTS:
        passing = f"proxy_pass {nodes[name]};"
        lines += [f"server {{ listen {proxies[name].removeprefix('https://')} ssl;"]
        lines += [f"location /v1/ {{ {passing} }} location / {{ {other_paths or passing} }} }}"]
    user = getpass.getuser()
    head = f"daemon off; master_process off; pid {folder}/nginx.pid; user {user} {user}; events {{}}"
    (folder / "nginx.conf").write_text("\n".join([head, "http {", *lines, "}"]))
    return ["nginx", "-p", folder, "-c", folder / "nginx.conf", "-e", folder / "nginx.log"]


@contextmanager
def running(command):
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def raftkit(folder, *words):
    command = [sys.executable, "-m", "raftkit_cli", "--json", "--timeout", "20s", *map(str, words)]
    environment = os.environ | {"RAFTKIT_CONFIG_DIR": str(folder / "contexts")}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stdout[-600:]
    return json.loads(done.stdout)["data"]


def client_calls(client, when):
    def lock():
        with client.lock("report", wait=15) as held:
            assert held.is_valid

    def watch():
        written = client.kv_put("watched", b"1")
        expect(next(iter(client.watch("watched", from_revision=written.revision))).value, b"1")

    def in_a_session():
        with client.open_session() as session:
            session.kv_put("once", b"1")

    step(f"{when}: get", lambda: expect(client.kv_get("a").value, b"east"))
    step(f"{when}: put", lambda: client.kv_put("large", bytes(100_000)))
    step(f"{when}: list", lambda: expect([each.key for each in client.kv_list("a")], ["a"]))
    for work in (lock, watch, in_a_session):
        step(f"{when}: {work.__name__}", work)


def commands(folder, when, running_hosts):
    def digests():
        nodes = east("status", "--digest")["nodes"]
        expect({node["id"] for node in nodes if node["digest"]}, set(running_hosts))

    def backup_of_all_groups():
        (target := folder / when).mkdir()
        run("snapshot", "save", target, "--all-groups")
        expect(len(list(target.glob("*.snapshot"))), len(GROUPS))

    run = partial(raftkit, folder, "--context", "prod")
    east = partial(run, "--group", "east")
    step(f"{when}: kv put", lambda: east("kv", "put", "b", "1"))
    step(f"{when}: member list", lambda: east("member", "list"))
    step(f"{when}: status", lambda: expect(set(run("status")["groups"]), set(GROUPS)))
    step(f"{when}: snapshot save --node", lambda: east("snapshot", "save", f"{when}.snapshot", "--node", "h3"))
    for work in (digests, backup_of_all_groups):
        step(f"{when}: {work.__name__}", work)


def behind_nginx(folder, *, advertises_proxies):
    """nginx ends TLS for each host. Either the operator names all proxies, or the members advertise them; those then
    pass only the API."""
    ports = iter(free_ports(6))
    nodes, proxies = ({name: f"{scheme}://127.0.0.1:{next(ports)}" for name in HOSTS} for scheme in ("http", "https"))
    members = {name: [nodes[name], proxies[name] if advertises_proxies else None] for name in HOSTS}
    named = [proxies[name] for name in (HOSTS[:2] if advertises_proxies else HOSTS)]
    with ExitStack() as stack:
        stack.enter_context(running(nginx_command(folder, nodes, proxies, "return 444;" * advertises_proxies)))
        start = [sys.executable, __file__, "host", folder]
        hosts = {name: stack.enter_context(running([*start, name, json.dumps(members)])) for name in HOSTS}
        for group, names in GROUPS.items():
            for name in names:
                await_write(nodes[name], group)
        raftkit(folder, "context", "set", "prod", "-e", ",".join(named), "--cacert", folder / "ca.pem")
        given = named[:1] if advertises_proxies else named
        client = stack.enter_context(SyncClient(given, group="east", ca=folder / "ca.pem", timeout=15))
        client_calls(client, "healthy")
        commands(folder, "healthy", HOSTS)
        hosts["h1"].kill()
        await_write(nodes["h2"], "east")
        client_calls(client, "h1 dead")
        commands(folder, "h1 dead", HOSTS[1:])


def await_write(url, group):
    deadline = time.monotonic() + 60
    while True:
        try:
            with SyncClient([url], group=group, discover=False) as client:
                return client.kv_put("a", group.encode())
        except Exception:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


# --- in development mode ----------------------------------------------------------------------------------------------


def development_mode(folder):
    """Python must run with ``-X dev -W error``."""

    def send(method, path, body, content_type="application/octet-stream"):
        request = urllib.request.Request(url + path, body, {"Content-Type": content_type}, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=20) as response:
            response.read()

    assert sys.flags.dev_mode
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    with open_raft("n1", network=url, storage="memory:", data_dir=folder, initial_cluster={"n1": Node(url)}):
        await_write(url, "default")
        step("small body", lambda: send("PUT", "/v1/kv/a", b"1"))
        step("large body", lambda: send("PUT", "/v1/kv/a", bytes(100_000)))
        step("chunked body", lambda: send("PUT", "/v1/kv/a", iter([bytes(50_000)] * 2)))


# --- on a disk that slows down ----------------------------------------------------------------------------------------


class SlowingLog(MemoryLogStorage):
    sync_seconds = 0.004

    async def write(self, batch):
        await asyncio.sleep(self.sync_seconds)
        super().write(batch)


async def steady_writes(names, random):
    """20 writes of 20 kB a second. After a second a sync takes 0.6 s, so each write needs far less than 5 s."""
    config = Config(election_timeout_min_ms=3000, election_timeout_max_ms=4000)
    first = {name: Node(f"memory:disks/{name}") for name in names}
    logs = {name: SlowingLog() for name in names}
    async with AsyncExitStack() as stack:
        for name in reversed(names):
            parts = {"storage": logs[name], "snapshots": MemorySnapshotStorage(), "clock": VirtualClock()}
            opening = open_raft(name, network="memory:disks", config=config, initial_cluster=first, **parts)
            raft = await stack.enter_async_context(opening)
        for _ in range(10):
            await raft.kv_put("a", b"1", timeout=30)
            await asyncio.sleep(random.uniform(0.05, 0.15))
        for log in logs.values():
            asyncio.get_running_loop().call_later(1.03, setattr, log, "sync_seconds", 0.6)
        writes = []
        for number in range(240):
            writes.append(asyncio.ensure_future(raft.kv_put(f"key/{number % 20}", bytes(20_000), timeout=5)))
            await asyncio.sleep(random.uniform(0.04, 0.06))
        results = await asyncio.gather(*writes, return_exceptions=True)
    expect(sum(isinstance(each, Exception) for each in results), 0)


def slowing_disk(folder):
    def with_each_seed(names):
        for seed in range(5):
            run_virtual(steady_writes(names, Random(seed)))

    logging.disable(logging.CRITICAL)
    step("one node", lambda: with_each_seed(["n1"]))
    step("three nodes", lambda: with_each_seed(["n1", "n2", "n3"]))


PROGRAMS = {
    "named proxies": partial(behind_nginx, advertises_proxies=False),
    "advertised proxies": partial(behind_nginx, advertises_proxies=True),
    "development mode": development_mode,
    "slowing disk": slowing_disk,
}

if __name__ == "__main__":
    program, folder, *more = sys.argv[1:]
    if program == "host":
        asyncio.run(host(Path(folder), more[0], json.loads(more[1])))
    else:
        PROGRAMS[program](Path(folder))
        print(json.dumps(outcomes))
