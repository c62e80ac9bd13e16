"""OpenTelemetry, Sentry and trio, as applications use them."""

import asyncio
import logging
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from mailer import Mailer, NoSuchList
from real_cluster import real_cluster
from recorded_spans import recorded_spans

from raftkit_core import open_raft
from raftkit_core.errors import ConfigError
from raftkit_http import Client, SyncClient

pytestmark = [pytest.mark.frameworks, pytest.mark.real_io]


async def test_requests_of_flask_and_fastapi_have_one_span_for_each_call_through_a_failover(tmp_path):
    flask, fastapi, httpx, instrumentation = map(
        pytest.importorskip, ("flask", "fastapi", "httpx2", "opentelemetry.instrumentation.flask")
    )
    async with (
        real_cluster(tmp_path) as cluster,
        Client(urls := list(cluster.urls.values()), timeout=20, retry_writes=True) as client,
    ):
        for name in cluster.urls:
            await cluster.caught_up(client, name)
        leader = (await client.status()).leader
        with recorded_spans() as spans, SyncClient(urls, timeout=20, retry_writes=True) as blocking:
            wsgi, asgi = flask.Flask("shop"), fastapi.FastAPI(telemetry={"tracer_provider": spans.provider})
            instrumentation.FlaskInstrumentor().instrument_app(wsgi, tracer_provider=spans.provider)

            @wsgi.get("/flask")
            def in_flask():
                return [blocking.kv_put("k", b"").revision, blocking.kv_get("k").revision]

            @asgi.get("/fastapi")
            async def in_fastapi():
                return [(await client.kv_put("k", b"")).revision, (await client.kv_get("k")).revision]

            async def visit():
                async with httpx.AsyncClient(transport=httpx.ASGITransport(asgi), base_url="http://shop") as browser:
                    await asyncio.gather(asyncio.to_thread(wsgi.test_client().get, "/flask"), browser.get("/fastapi"))

            await visit()
            cluster.kill(leader)
            await visit()
    expected = [(call, f"GET /{route}") for call in ("kv_get", "kv_put") for route in ("fastapi", "flask")]
    assert sorted(spans.names_and_parents()) == sorted(2 * expected)
    assert all(span.status.is_ok for span in spans.ours)
    assert cluster.urls[leader] not in {f"http://127.0.0.1:{span.attributes['server.port']}" for span in spans.ours[4:]}


PROGRAM = """
from raftkit_core import open_raft

with open_raft("n1", network="memory:") as node:
    node.initialize(["n1"])
    node.kv_put("k", b"")
"""


def test_opentelemetry_instrument_turns_tracing_on(tmp_path):
    pytest.importorskip("opentelemetry.distro")
    exporters = ["--traces_exporter=console", "--metrics_exporter=none", "--logs_exporter=none"]
    command = [Path(sys.executable).with_name("opentelemetry-instrument"), *exporters, sys.executable, "-c", PROGRAM]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).count('"db.operation.name": "kv_put"') == 1


@pytest.mark.raftkit_cluster(machine=Mailer)
async def test_sentry_gets_each_bug_once_and_no_refusal(raftkit_cluster):
    sentry = pytest.importorskip("sentry_sdk")
    from sentry_sdk.integrations.logging import LoggingIntegration

    found = []

    class InMemory(sentry.Transport):
        def capture_envelope(self, envelope):
            if (event := envelope.get_event()) is not None:
                error = event["exception"]["values"][-1]
                found.append((error["type"], error["stacktrace"]["frames"][-1]["function"]))

    mailer = Mailer(raftkit_cluster)
    scope = sentry.get_global_scope()
    with ExitStack() as stack:
        stack.callback(scope.set_client, None)
        options = {
            "transport": InMemory,
            "default_integrations": False,
            "integrations": [LoggingIntegration(event_level=logging.ERROR)],
        }
        scope.set_client(client := sentry.Client("http://key@127.0.0.1/1", **options))
        for _ in range(3):
            with pytest.raises(NoSuchList):
                await mailer.send("secret list")
            with pytest.raises(ZeroDivisionError):
                await mailer.crash()
            await mailer.crash(later=True)
        await asyncio.sleep(2)
        client.close()
    assert found == [("ZeroDivisionError", "crash"), ("AttributeError", "crash_in_timer")]


@pytest.mark.raftkit_node(machine=Mailer)
def test_trio_is_told_the_way(raftkit_node):
    trio = pytest.importorskip("trio")

    async def main():
        with pytest.raises(ConfigError) as raised:
            async with open_raft("n1", network="memory:"):
                pass
        assert "SyncRaft" in raised.value.hint
        with pytest.warns(RuntimeWarning, match="blocks this event loop"):
            await Mailer(raftkit_node).send()
        assert await trio.to_thread.run_sync(Mailer(raftkit_node).send().result) == 2

    trio.run(main)
