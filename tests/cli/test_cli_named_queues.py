"""``raftkit call`` and a client use ``NamedQueues`` over HTTP."""

import json

import pytest

from raftkit_core import Replicated
from raftkit_core.errors import WaitTimeout
from raftkit_core.recipes import NamedDelivery, NamedQueues
from raftkit_http import SyncClient


class Tasks(Replicated, name="tasks/1"):
    jobs: NamedQueues[str]


@pytest.mark.slow
def test_a_shell_and_a_blocking_client_share_named_queues(raftkit, serving) -> None:
    with serving(Tasks) as url, SyncClient([url]) as client:

        def call(*words):
            return json.loads(raftkit("--timeout", "30s", "call", *words, endpoint=url).stdout)

        ids = [call("jobs.put", f"item={key}", "queue=7", f"key={key}") for key in "abac"]
        assert ids[0] == ids[2]
        assert call("jobs.queues") == ["7"]
        assert call("jobs.counts", "queue=7")["ready"] == 3
        _, cursor = call("jobs.peek", "queue=7", "limit=2")
        assert call("jobs.peek", "queue=7", f"after={cursor}") == [{str(ids[3]): "c"}, None]
        assert call("jobs.try_take", "queues=7")["item"] == "a"
        assert call("jobs.try_take", 'queues=["6", "7"]')["item"] == "b"

        jobs = Tasks(client).jobs
        job = jobs.take(("6", "7")).result()
        assert job == NamedDelivery(ids[3], "c", 1, job.receipt, "7", "c")
        with pytest.raises(TimeoutError):
            (taking := jobs.take("7", timeout=30)).result(timeout=0.1)
        call("jobs.put", "item=d", "queue=7")
        assert taking.result().item == "d", "a take can be polled"
        with pytest.raises(WaitTimeout):
            jobs.take("7", timeout=0).result()
