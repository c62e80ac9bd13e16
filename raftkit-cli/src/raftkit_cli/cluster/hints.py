"""The hint of ``status`` and ``health``, which for a local cluster names a ``raftkit local`` command."""

from contextlib import suppress
from pathlib import Path

from raftkit_cli.cluster.layout import ClusterFolder, default_dir
from raftkit_cli.invocation.failures import CliError
from raftkit_core.admin.health import ClusterStatus, next_step, verdict
from raftkit_core.util.shell_words import shell_word


def hint_for(cluster: ClusterStatus, local_dir: Path | None) -> str | None:
    """Return what the operator should do next. ``local_dir`` is the cluster's folder, if it is a local one."""
    if local_dir is not None and verdict(cluster)[0] in ("degraded", "no quorum"):
        with suppress(CliError):  # a damaged folder must not hide the status
            return _reviving_command(cluster, local_dir) or next_step(cluster)
    return next_step(cluster)


def _reviving_command(cluster: ClusterStatus, directory: Path) -> str | None:
    """Return the command that brings back killed or paused members; None if there are none."""
    folder = ClusterFolder.load(directory)
    if folder is None:
        return None
    silent = {member.id for member in cluster.members if cluster.answers.get(member.id) is None}
    states = {node.id: folder.state(node) for node in folder.cluster.nodes if node.id in silent}
    where = "" if directory == default_dir().absolute() else f" --dir {shell_word(directory)}"
    if gone := [node_id for node_id, state in states.items() if state == "gone"]:
        return f"raftkit local restart {gone[0]}{where}" if len(gone) == 1 else f"raftkit local up{where}"
    paused = [node_id for node_id, state in states.items() if state == "paused"]
    return f"raftkit local resume {paused[0]}{where}" if paused else None
