"""Sends JSON commands in a session, and prints the result of each and the checksums that the node has stored for it.
Released versions run this script too."""

import asyncio
import json
import sys
import tempfile
from contextlib import asynccontextmanager
from itertools import count, product

import aiohttp
import changing_validators as till
from decimal_places import PLACES, class_with

from raftkit_core import Node, open_raft
from raftkit_core.testing.inside import Inside
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.session import SessionRef

NUMBERS = ("12.5", "12.0", "7", '"25.10"', "25.10", "1e2", "1.234567890123456789")


@asynccontextmanager
async def sending_to(machine):
    (url,) = free_urls(1)
    serials = count(1)

    async def send(path, body):
        serial = next(serials)
        headers = {"Raftkit-Session": token, "Raftkit-Serial": str(serial), "Content-Type": "application/json"}
        headers["Raftkit-Acknowledged-Floor"] = str(serial - 1)
        async with http.post(path, data=body, headers=headers) as response:
            assert response.ok, (path, body, await response.text())
            result = (await response.json())["data"]["result"]
        return result, Inside(raft).sessions.remembered(SessionRef.parse(token).id, serial).check

    with tempfile.TemporaryDirectory() as folder:
        node = open_raft("n1", storage="memory:", network=url, state_machine=machine, data_dir=folder)
        async with node as raft, aiohttp.ClientSession(url) as http:
            await raft.initialize({"n1": Node(url)})
            await raft.read(lambda _: None, timeout=60)
            async with http.post("/v1/sessions", json={"ttl_ms": 600_000}) as response:
                token = (await response.json())["data"]["session"]
            yield send


async def decimals(**options):
    found = {}
    async with sending_to(class_with(PLACES, **options)) as send:
        for (place, (_, text)), number in product(PLACES.items(), NUMBERS):
            value = f'"value": {text.replace("N", number)}'
            for path, body in (
                (f"/v1/commands/put_{place}", f"{{{value}}}"),
                (f"/v1/commands/put_{place}_typed", f'{{"type": "fee", {value}}}'),
                ("/v1/write", f'{{"command": {{"type": "put_{place}", {value}}}}}'),
            ):
                found[f"{path} {body}"] = await send(path, body)
    return found


async def validators():
    found = {}
    for machine in till.Everywhere, till.OnLeader, till.Custom:
        async with sending_to(machine) as send:
            for name, payment in {"unchanged": {"cents": 5}, "changed": {"details": {"cents": 5}}}.items():
                path, body = till.request_for(machine, payment | {"reference": "a"})
                found[f"{machine.__name__} {name}"] = await send(path, json.dumps(body))
    return found


if __name__ == "__main__":
    kinds = {"on_leader": lambda: decimals(run_on="leader"), "on_every_node": decimals, "validators": validators}
    print(json.dumps(asyncio.run(kinds[sys.argv[1]]())))
