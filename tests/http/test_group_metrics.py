"""The page for several groups has every series that Prometheus's own writer gives for each of them."""

import pytest
from prometheus_client import CollectorRegistry, Gauge, generate_latest
from prometheus_client.core import GaugeHistogramMetricFamily, GaugeMetricFamily
from prometheus_client.parser import text_string_to_metric_families

from raftkit_http.api.group_metrics import expose_groups
from raftkit_http.api.plugin_metrics import WithPlugins, page_of
from repository.docs.served_metrics import full_metrics

OF_THE_PROCESS = ("process_", "raftkit_certificate_", "raftkit_token_")


def series_of(page, **added):
    """The values of the process change all the time, so they are left out."""
    return [
        (
            sample.name,
            sorted({**sample.labels, **({} if sample.name.startswith(OF_THE_PROCESS) else added)}.items()),
            None if sample.name.startswith("process_") else sample.value,
        )
        for family in text_string_to_metric_families(page.decode())
        for sample in family.samples
    ]


def comments_of(page):
    return [line for line in page.decode().splitlines() if line.startswith("#")]


async def test_every_series_of_every_group_stays():
    groups = {"east": full_metrics(), 'w"e\\s\nt': full_metrics()}
    groups["east"].request('/{a} "b"', 404)
    page = await expose_groups({name: each.all for name, each in groups.items()})

    alone = {name: generate_latest(each.registry) for name, each in groups.items()}
    first, second = (series_of(text, group=name) for name, text in alone.items())
    expected = first + [each for each in second if not each[0].startswith(OF_THE_PROCESS)]
    assert sorted(series_of(page), key=repr) == sorted(expected, key=repr)
    assert {"raftkit_http_requests_created", "raftkit_proposal_seconds_created"} <= {each[0] for each in expected}
    assert comments_of(page) == comments_of(alone["east"])
    # The parser begins another family if a sample is not below its description.
    assert 2 * len(list(text_string_to_metric_families(page.decode()))) == len(comments_of(page))


class Plugin:
    def __init__(self, make):
        self.make, self.calls = make, 0

    def collect(self):
        self.calls += 1
        return self.make()


def group_with(*plugins):
    metrics = WithPlugins(CollectorRegistry())
    metrics.plugins = plugins
    return metrics


async def test_a_shared_collector_appears_once_and_as_its_library_writes_it():
    stamped = GaugeMetricFamily("stamped", "Stamped.", labels=["shelf"])
    stamped.add_metric(["a"], 1, timestamp=12.5)
    shared = Plugin(lambda: [stamped, GaugeHistogramMetricFamily("ages", "Ages.", [("1", 2), ("+Inf", 3)], 4)])
    own = Plugin(lambda: [GaugeMetricFamily("process_steps", "Steps.", 5)])
    page = await expose_groups({"east": group_with(shared), "west": group_with(shared, own)})
    assert shared.calls == 1
    assert page == page_of(shared) + page_of(own).replace(b"steps 5", b'steps{group="west"} 5')


async def later():
    return []


@pytest.mark.parametrize(
    ("make", "calls", "warnings"),
    [
        (lambda: [("n1", 1)], 1, 1),
        (lambda: None, 1, 1),
        (dict, 1, 1),
        (later, 1, 1),
        (lambda since: [], 3, 2),
        (list, 3, 0),
        (lambda: 1 / 0, 3, 2),
        (lambda: [GaugeMetricFamily("wrong", "", [])], 3, 2),
    ],
)
async def test_only_a_collect_with_another_purpose_is_never_called_again(caplog, make, calls, warnings):
    plugin = Plugin(make)
    groups = {"east": group_with(plugin), "west": group_with(plugin)}
    assert [await expose_groups(groups), *map(page_of, groups.values())] == [b""] * 3
    assert (plugin.calls, len(caplog.records)) == (calls, warnings)


@pytest.mark.parametrize("in_registry", [False, True])
def test_a_gauge_returns_after_a_failed_scrape(in_registry):
    gauge = Gauge("age", "Age.", registry=(registry := CollectorRegistry()))
    gauge.set_function([5, None].pop)
    metrics = group_with(registry if in_registry else gauge)
    assert page_of(metrics) == b""
    assert b"age 5" in page_of(metrics)
