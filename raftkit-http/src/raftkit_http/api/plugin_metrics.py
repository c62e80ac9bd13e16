"""Adds the collectors of plugins to a node's metrics. Prometheus would reject the whole page for one bad line."""

import logging
import re
from collections.abc import Container, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

log = logging.getLogger("raftkit_http.api")

_METRIC_NAME = re.compile(r"[a-zA-Z_:][a-zA-Z0-9_:]*")
_LABEL_NAME = re.compile(r"(?!__)[a-zA-Z_][a-zA-Z0-9_]*")


_no_collectors: WeakValueDictionary[int, object] = WeakValueDictionary()
"""By id, the instruments whose ``collect`` has another purpose. Any node of the process may have found that out."""


class _NoMetrics(Exception):
    """An instrument's ``collect`` has returned something else."""


class WithPlugins(Collector):
    """Yields the metrics of ``own``, and then those of each plugin whose metrics are valid and have new names."""

    def __init__(self, own: CollectorRegistry) -> None:
        self._own = own
        self.plugins: Sequence[Collector] = ()
        self._dropped: set[int] = set()
        self._logged: set[tuple[int, type]] = set()

    def collect(self) -> Iterator[Metric]:
        return (family for _, families in self.by_plugin() for family in families)

    def by_plugin(self, left_out: Container[int] = ()) -> Iterator[tuple[Collector | None, list[Metric]]]:
        """Yield the metrics of the node, with None, and then those of each plugin whose id is not ``left_out``."""
        own = list(self._own.collect())
        yield None, own
        taken = {name for family in own for name in _names(family)}
        for plugin in self.plugins:
            if id(plugin) in left_out or id(plugin) in _no_collectors or id(plugin) in self._dropped:
                continue
            try:
                families = _checked(self._collected(plugin), set(taken))
            except Exception as error:
                if (id(plugin), type(error)) not in self._logged:
                    self._logged.add((id(plugin), type(error)))
                    log.warning("the metrics of %s are left out: %s", type(plugin).__name__, error, exc_info=error)
                families = []
            taken.update(*map(_names, families))
            yield plugin, families

    def _collected(self, plugin: Collector) -> list[Metric]:
        """An instrument may have a ``collect`` of its own, such as one that drains a buffer."""
        try:
            return _metrics_in(plugin.collect())
        except _NoMetrics as error:
            self._dropped.add(id(plugin))
            with suppress(TypeError):  # a class with slots has no weak references
                _no_collectors[id(plugin)] = plugin
            log.warning(
                "%s is not a Prometheus collector, so scrapes no longer call its collect(): %s",
                type(plugin).__name__,
                error,
            )
            return []


def _metrics_in(collected: Any) -> list[Metric]:
    """Raises: _NoMetrics at the first thing that is not a metric."""
    if isinstance(collected, Coroutine):
        collected.close()
    if isinstance(collected, Mapping | str | bytes) or not isinstance(collected, Iterable):
        raise _NoMetrics(f"it returns a {type(collected).__name__}")
    families = []
    for each in collected:
        if not isinstance(each, Metric):
            raise _NoMetrics(f"it gives a {type(each).__name__}")
        families.append(each)
    return families


class Fixed(Collector):
    """Metrics that have been collected already."""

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
    page_of(Fixed(families))  # raises for a value or label of a wrong type
    return families
