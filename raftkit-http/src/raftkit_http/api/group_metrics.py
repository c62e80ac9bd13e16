"""The metrics of all groups at an address, as one page with the label ``group``.

Prometheus's own writer formats a whole metric at once, which would block the event loop if there are many groups. So
this module formats the samples of one group in each step, in the same text format.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from prometheus_client.core import Metric, Sample
from prometheus_client.utils import floatToGoString

from raftkit_core.util.checkpoint import checkpoint
from raftkit_http.api.plugin_metrics import WithPlugins

_format_number: Callable[[float], str] = floatToGoString
_TEXT_TYPES = {
    "counter": ("_total", "counter"),
    "info": ("_info", "gauge"),
    "stateset": ("", "gauge"),
    "gaugehistogram": ("", "histogram"),
    "unknown": ("", "untyped"),
}
"""The suffix of the name, and the type, that the text format has for a type of the client library."""
_OF_THE_PROCESS = ("process_", "raftkit_certificate_", "raftkit_token_")
_OWN_GAUGES = ("_created", "_gcount", "_gsum")
"""The text format has no samples with these suffixes, so each is a gauge of its own."""


async def expose_groups(groups: Mapping[str, WithPlugins]) -> bytes:
    """Return the page for the groups. The metrics of the process, and of a plugin that several groups share, appear
    once, without the label."""
    page = _Page()
    users = Counter(plugin for metrics in groups.values() for plugin in set(map(id, metrics.plugins)))
    collected: set[int] = set()
    for position, (group, metrics) in enumerate(groups.items()):
        await checkpoint(line="metrics")
        for plugin, families in metrics.by_plugin(collected):
            collected.add(id(plugin))
            for family in families:
                if plugin is not None or not family.name.startswith(_OF_THE_PROCESS):
                    page.add(family, {} if users[id(plugin)] > 1 else {"group": group})
                elif position == 0:
                    page.add(family, {})
    return page.text().encode()


class _Page:
    """The text format wants all lines of a metric together, below one description."""

    def __init__(self) -> None:
        self._lines: dict[str, list[str]] = {}

    def add(self, family: Metric, labels: Mapping[str, str]) -> None:
        suffix, kind = _TEXT_TYPES.get(family.type, ("", family.type))
        lines = self._lines_of(family.name + suffix, kind, family.documentation)
        gauges = [family.name + suffix for suffix in _OWN_GAUGES]
        for sample in family.samples:
            if getattr(sample, "native_histogram", None):  # the text format has none
                continue
            section = self._lines_of(sample.name, "gauge", family.documentation) if sample.name in gauges else lines
            section.append(_line(sample, labels))

    def text(self) -> str:
        return "".join(map("".join, self._lines.values()))

    def _lines_of(self, name: str, kind: str, help_text: str) -> list[str]:
        if name not in self._lines:
            self._lines[name] = [f"# HELP {name} {_escaped(help_text)}\n# TYPE {name} {kind}\n"]
        return self._lines[name]


def _line(sample: Sample, first_labels: Mapping[str, str]) -> str:
    pairs = [*first_labels.items(), *sorted(sample.labels.items())]
    labels = ",".join(f"{name}={_quoted(value)}" for name, value in pairs)
    value = _format_number(sample.value)
    if sample.timestamp is not None:
        value += f" {int(float(sample.timestamp) * 1000)}"
    return f"{sample.name}{{{labels}}} {value}\n" if labels else f"{sample.name} {value}\n"


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n")


def _quoted(value: str) -> str:
    return '"' + _escaped(value).replace('"', r"\"") + '"'
