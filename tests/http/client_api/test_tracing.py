"""Each call of an application is one span, and raftkit's own work is none."""

import asyncio
import subprocess
import sys
import time

import pytest
from mailer import Mailer, NoSuchList
from recorded_spans import recorded_spans

from raftkit_core import Raft, open_raft
from raftkit_core.errors import WaitTimeout
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.kv import Put
from raftkit_http import Client, SyncClient

pytestmark = [pytest.mark.slow, pytest.mark.real_io]


@pytest.fixture(params=["node", "client", "retrying client"])
def connection(request, tmp_path, machine):
    (url,) = free_urls(1)
    with open_raft("n1", network=url, state_machine=machine, data_dir=tmp_path, lock_ttl=1) as node:
        node.initialize(["n1"])
        with SyncClient([url], retry_writes=request.param == "retrying client", lock_ttl=1) as client:
            yield node if request.param == "node" else client


@pytest.mark.parametrize("machine", ["kv"])
@pytest.mark.thorough(unless="node-kv")
def test_keys_locks_and_sessions(connection):
    with recorded_spans() as spans, spans.tracer.start_as_current_span("request"):
        first = connection.kv_put("secret", b"secret")
        connection.kv_get("secret")
        connection.write_many([Put("secret", b"")] * 3)
        with connection.open_session(1) as session:
            session.kv_delete("secret")
            time.sleep(0.4)  # a keep-alive
        with connection.lock("secret") as held:
            held.write(Put("secret", b""))
        connection.lease_keep_alive(connection.lease_grant(5))
        next(connection.watch("", first.revision))
    names = "kv_put kv_get write_many open_session kv_delete lock write release lease_grant"
    assert spans.names_and_parents() == [(name, "request") for name in names.split()]
    assert "secret" not in "".join(span.to_json() for span in spans.ours)
    assert spans.ours[2].attributes["db.operation.batch.size"] == 3
    assert spans.ours[1].attributes.get("server.address") == ("127.0.0.1" if type(connection) is SyncClient else None)


@pytest.mark.parametrize("machine", [Mailer])
@pytest.mark.thorough(unless="node-Mailer")
def test_methods_of_a_class(connection):
    mailer = Mailer(connection)
    with recorded_spans() as spans, spans.tracer.start_as_current_span("request"):
        mailer.send("secret").result()
        mailer.count().result(timeout=5)
        asyncio.run(mailer.jobs.put("secret"))
        mailer.jobs.take().result()
        with pytest.raises(TimeoutError):
            mailer.jobs.take().result(timeout=0.1)
        with pytest.raises(WaitTimeout):
            mailer.count().until(lambda count: count > 1, timeout=0.01).result()
        next(mailer.count().watch())
        with pytest.raises(NoSuchList):
            mailer.send("secret list").result()
    names = "send count jobs.put jobs.take jobs.take count.until send"
    assert spans.names_and_parents() == [(name, "request") for name in names.split()]
    assert "secret" not in "".join(span.to_json() for span in spans.ours)
    assert spans.ours[4].attributes["error.type"] == "CancelledError"
    assert spans.ours[5].status.is_ok
    failed = spans.ours[-1]
    assert (failed.kind.name, failed.status.is_ok, spans.ours[0].status.is_ok) == ("CLIENT", False, True)
    assert (failed.attributes["error.type"], failed.attributes["raftkit.outcome"]) == (
        "COMMAND_REJECTED",
        "not_applied",
    )


@pytest.mark.thorough
def test_while_it_is_off_nothing_is_wrapped_or_imported():
    before = [dict(vars(each)) for each in (Raft, Client)]
    with recorded_spans():
        assert vars(Client) != before[1]
    assert [dict(vars(each)) for each in (Raft, Client)] == before
    program = "import sys; from raftkit_http import *; from raftkit_core import *; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {"opentelemetry", "raftkit_core.tracing", "raftkit_core.util.spans"} & {*modules} == {
        "raftkit_core.util.spans"
    }
