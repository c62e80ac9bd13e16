"""The cluster of ``in_folders`` on real ports and with files of settings, so that the command line can work on it."""

import asyncio
import json
from contextlib import asynccontextmanager

from in_folders import FAST, InFolders

from raftkit_core import open_raft
from raftkit_core.testing.ports import free_urls


class OnPorts(InFolders):
    """``start_with`` is ``join``, ``initial_cluster`` or None. ``urls(node_id)`` gives the URLs of its adapters."""

    def __init__(self, root, count, start_with, urls):
        super().__init__(root, count, urls=free_urls(count), may_fail=True)
        for node_id in self.ids:
            self.file(node_id).write_text(self._settings(node_id, start_with, urls(node_id)))

    def _settings(self, node_id, start_with, urls):
        members = ", ".join(f'{name} = "{url}"' for name, url in self.urls.items())
        sections = {
            "node": {"id": node_id, "data_dir": node_id},
            "storage": {"url": urls.get("storage", "segments:log")},
            "state_machine": {"name": urls.get("state_machine", "kv")},
            "network": {"url": self.address(node_id)},
            "raft": FAST,
        }
        if "snapshots" in urls:
            sections["storage"]["snapshots"] = urls["snapshots"]
        if start_with == "join":
            sections["node"]["join"] = list(self.urls.values())
        text = "".join(
            f"[{name}]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in section.items())
            for name, section in sections.items()
        )
        return text + (f"[bootstrap]\ninitial_cluster = {{ {members} }}\n" if start_with == "initial_cluster" else "")

    def file(self, node_id):
        return self.root / f"{node_id}.toml"

    async def start(self, node_id, **options):
        self.rafts[node_id] = await open_raft(config_file=self.file(node_id), **options)
        return self.rafts[node_id]


@asynccontextmanager
async def on_ports(root, count=3, *, start_with="initial_cluster", urls=lambda node_id: {}, policy=None, **options):
    """Yields a cluster that has 20 keys."""
    async with OnPorts(root, count, start_with, urls) as cluster:
        await cluster.start_all(**options)
        if start_with != "initial_cluster":
            await cluster.initialize()
        if policy is not None:
            await (await cluster.leader()).set_autopilot(policy)
        await cluster.write(20)
        yield cluster


async def command(raftkit, *words, code=0, at=None):
    """Run the fixture ``raftkit`` beside the nodes, and return the ``data`` or the ``error`` of its document."""
    document = await asyncio.to_thread(raftkit.json, *map(str, words), code=code, endpoint=at)
    return document["error" if code else "data"]


async def printed(raftkit, *words, code=0, at=None):
    """As ``command``, but return all that it prints for a person, in one line."""
    result = await asyncio.to_thread(raftkit, *map(str, words), endpoint=at)
    assert result.exit_code == code, (result.output, result.exception)
    return " ".join(f"{result.stderr} {result.stdout}".split())
