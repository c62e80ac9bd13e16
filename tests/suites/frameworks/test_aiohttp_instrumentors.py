"""Beside OpenTelemetry's own instrumentors for aiohttp, raftkit makes only its own spans."""

import asyncio

import aiohttp
import pytest
from on_ports import on_ports
from recorded_spans import recorded_spans

from raftkit_http import Client, SyncClient
from raftkit_http.api.metrics import ApiMetrics

pytestmark = [pytest.mark.frameworks, pytest.mark.short]


@pytest.fixture
def spans():
    instrumentor = pytest.importorskip("opentelemetry.instrumentation.aiohttp_client").AioHttpClientInstrumentor()
    with recorded_spans() as spans:
        instrumentor.instrument(tracer_provider=spans.provider)
        yield spans
        instrumentor.uninstrument()


async def test_the_instrumentor_of_servers_is_told_to_skip_a_nodes_requests(spans, tmp_path, monkeypatch):
    from opentelemetry.instrumentation.utils import is_http_instrumentation_enabled

    seen = set()
    monkeypatch.setattr(ApiMetrics, "request", lambda *_: seen.add(is_http_instrumentation_enabled()))
    async with on_ports(tmp_path, 1) as cluster, Client([cluster.address("n1")]) as client:
        await client.status()
    assert seen == {False}


async def test_keys_dead_peers_and_suppressed_calls_make_no_spans(spans, tmp_path, caplog):
    from opentelemetry.instrumentation.utils import suppress_instrumentation

    def blocking_calls(url):
        with SyncClient([url]) as client, suppress_instrumentation():
            client.kv_get("secret")
            client.status()

    async with on_ports(tmp_path) as cluster:
        url = cluster.address((await cluster.leader()).id)
        await cluster.stop((await cluster.follower()).id)
        spans.clear()
        async with Client([url]) as client, aiohttp.ClientSession() as http:
            written = await client.kv_put("secret", b"")
            await anext(client.watch("secret", written.revision))
            await client.elected("secret")
            with suppress_instrumentation():
                await client.kv_get("secret")
            await asyncio.to_thread(blocking_calls, url)
            await asyncio.sleep(1)
            (await http.get(url + "/livez")).release()  # the application's own request
    assert [span.name for span in spans.get_finished_spans()] == ["kv_put", "elected", "GET"]
    assert "detach" not in caplog.text
