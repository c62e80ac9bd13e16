"""Tells whether the first start of a local cluster has failed before any node stored an entry or a vote."""

import tempfile
from pathlib import Path

from raftkit_cli.cluster.layout import STATE_FILE, ClusterFolder, LocalNode
from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.node.offline import parts_of, run, settings_of
from raftkit_core.errors import RaftError
from raftkit_core.offline.store import open_store
from raftkit_core.storage.interface import LogState


def set_aside_if_unused(invocation: Invocation, folder: ClusterFolder) -> bool:
    """Move such a cluster into a subfolder, and return True. Nothing is deleted."""
    nodes = folder.cluster.nodes
    with folder.locked():
        if not all(folder.state(node) == "gone" and run(_is_unused(invocation, folder, node)) for node in nodes):
            return False
        aside = Path(tempfile.mkdtemp(prefix="failed-", dir=folder.path))
        for name in STATE_FILE, *(node.id for node in nodes):
            (folder.path / name).rename(aside / name)
    folder.failed_start.unlink(missing_ok=True)
    invocation.out.note(f"The earlier start has stored nothing. Its files are now in {aside}")
    return True


async def _is_unused(invocation: Invocation, folder: ClusterFolder, node: LocalNode) -> bool:
    data_dir = folder.data_dir(node)
    if not data_dir.is_dir():  # it was moved away, or its disk is not mounted
        return False
    # A node that has opened its store leaves a marker here, even if that store is on a server.
    if all(path.suffix == ".lock" for path in data_dir.iterdir()):
        return True
    storage = folder.cluster.storage.replace("{id}", node.id)
    flags = {"node_id": node.id, "data_dir": data_dir, "storage": storage, "cluster": folder.cluster.cluster}
    try:
        parts = parts_of(settings_of(invocation, flags | {"state_machine": "kv"}), read_only=True)
        async with open_store(parts.log, parts.snapshots, parts.context) as store:
            return await store.log.read_state() == LogState() and await store.snapshots.current() is None
    except RaftError, CliError:
        return False
