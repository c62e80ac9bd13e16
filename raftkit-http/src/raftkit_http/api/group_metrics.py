"""The metrics of all groups at an address, as one page with the label ``group``."""

from __future__ import annotations

from collections.abc import Mapping

from prometheus_client import CollectorRegistry, generate_latest

from raftkit_core.util.checkpoint import checkpoint

_OF_THE_PROCESS = ("process_", "raftkit_certificate_", "raftkit_token_")


async def expose_groups(registries: Mapping[str, CollectorRegistry]) -> bytes:
    """Merge the groups' pages, one in each step of the event loop. The text format wants all lines of a metric
    together, below one description. The metrics of the process appear once, without the label."""
    metrics: dict[str, dict[str, None]] = {}
    for position, (group, registry) in enumerate(registries.items()):
        await checkpoint(line="metrics")
        label = 'group="{}"'.format(group.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n"))
        for line in generate_latest(registry).decode().removesuffix("\n").split("\n"):
            if line.startswith("#"):
                lines = metrics.setdefault(line.split()[2], {})
                lines[line] = None
            elif not line.startswith(_OF_THE_PROCESS):
                lines[_labelled(line, label)] = None
            elif position == 0:
                lines[line] = None
    return "".join("\n".join(lines) + "\n" for lines in metrics.values()).encode()


def _labelled(sample: str, label: str) -> str:
    return sample.replace("{", f"{{{label},", 1) if "{" in sample else sample.replace(" ", f"{{{label}}} ", 1)
