"""Adds the collectors of plugins to a node's metrics. Prometheus would reject the whole page for one bad line."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Sequence

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

log = logging.getLogger("raftkit_http.api")

_METRIC_NAME = re.compile(r"[a-zA-Z_:][a-zA-Z0-9_:]*")
_LABEL_NAME = re.compile(r"(?!__)[a-zA-Z_][a-zA-Z0-9_]*")


class WithPlugins(Collector):
    """Yields the metrics of ``own``, and then those of each plugin whose metrics are valid and have new names."""

    def __init__(self, own: CollectorRegistry) -> None:
        self._own = own
        self.plugins: Sequence[Collector] = ()
        self._logged: set[tuple[int, type]] = set()

    def collect(self) -> Iterator[Metric]:
        families = list(self._own.collect())
        for plugin in self.plugins:
            try:
                families += _checked(list(plugin.collect()), {name for each in families for name in _names(each)})
            except Exception as error:
                if (id(plugin), type(error)) not in self._logged:
                    self._logged.add((id(plugin), type(error)))
                    log.warning("the metrics of %s are left out: %s", type(plugin).__name__, error, exc_info=error)
        return iter(families)


class _Fixed(Collector):
    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> list[Metric]:
        return self._families


def page_of(collector: Collector) -> bytes:
    registry = CollectorRegistry(auto_describe=False)
    registry.register(collector)
    return generate_latest(registry)


def _names(family: Metric) -> set[str]:
    return {family.name, *(sample.name for sample in family.samples)}


def _checked(families: list[Metric], taken: set[str]) -> list[Metric]:
    for family in families:
        if wrong := [name for name in _names(family) if name in taken or not _METRIC_NAME.fullmatch(name)]:
            raise ValueError(f"the name {min(wrong)} is taken or invalid")
        taken |= _names(family)
        labels = {label for sample in family.samples for label in sample.labels}
        if wrong := [label for label in labels if label == "group" or not _LABEL_NAME.fullmatch(label)]:
            raise ValueError(f"the label {min(wrong)} is reserved or invalid")
    page_of(_Fixed(families))  # raises for a value or label of a wrong type
    return families
