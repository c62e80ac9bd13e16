"""The page for several groups has every series that Prometheus's own writer gives for each of them."""

from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families
from served_metrics import full_metrics

from raftkit_http.api.group_metrics import expose_groups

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
    page = await expose_groups({name: each.registry for name, each in groups.items()})

    alone = {name: generate_latest(each.registry) for name, each in groups.items()}
    first, second = (series_of(text, group=name) for name, text in alone.items())
    expected = first + [each for each in second if not each[0].startswith(OF_THE_PROCESS)]
    assert sorted(series_of(page), key=repr) == sorted(expected, key=repr)
    assert {"raftkit_http_requests_created", "raftkit_proposal_seconds_created"} <= {each[0] for each in expected}
    assert comments_of(page) == comments_of(alone["east"])
    # The parser begins another family if a sample is not below its description.
    assert 2 * len(list(text_string_to_metric_families(page.decode()))) == len(comments_of(page))
