"""The metrics of all groups at an address, as one page with the label ``group``.

Prometheus's writer formats a whole metric at once, which would block the event loop if there are many groups. So it
formats one group in each step, and this module joins the sections.
"""

import re
from collections import Counter
from collections.abc import Mapping
from copy import copy

from prometheus_client.core import Metric

from raftkit_core.util.checkpoint import checkpoint
from raftkit_http.api.plugin_metrics import Fixed, WithPlugins, page_of

_OF_THE_PROCESS = ("process_", "raftkit_certificate_", "raftkit_token_")
_HEADER = re.compile(rb"^(# HELP (\S+).*\n# TYPE .*\n)", re.MULTILINE)


async def expose_groups(groups: Mapping[str, WithPlugins]) -> bytes:
    """Return the page for the groups. The metrics of the process, and of a plugin that several groups share, appear
    once, without the label."""
    sections: dict[bytes, list[bytes]] = {}  # the format wants all lines of a metric together, below one header
    users = Counter(plugin for metrics in groups.values() for plugin in set(map(id, metrics.plugins)))
    collected: set[int] = set()
    for position, (group, metrics) in enumerate(groups.items()):
        await checkpoint(line="metrics")
        shown = []
        for plugin, families in metrics.by_plugin(collected):
            collected.add(id(plugin))
            for family in families:
                if plugin is not None or not family.name.startswith(_OF_THE_PROCESS):
                    shown.append(family if users[id(plugin)] > 1 else _labelled(family, group))
                elif position == 0:
                    shown.append(family)
        _, *parts = _HEADER.split(page_of(Fixed(shown)))
        for header, name, lines in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
            sections.setdefault(name, [header]).append(lines)
    return b"".join(map(b"".join, sections.values()))


def _labelled(family: Metric, group: str) -> Metric:
    family = copy(family)  # a plugin may yield the same object again
    family.samples = [each._replace(labels={"group": group, **each.labels}) for each in family.samples]
    return family
