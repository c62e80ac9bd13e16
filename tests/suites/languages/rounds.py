"""As rounds.ts, with the package ``made`` from openapi-python-client."""

import itertools
import json
import os
import sys
import time
from contextlib import suppress
from importlib import import_module

import httpx
from made import AuthenticatedClient, models

nodes = [AuthenticatedClient(url, token=os.environ["TOKEN"], timeout=10) for url in os.environ["NODES"].split(",")]
serials = itertools.count(1)


class SessionExpired(Exception):
    pass


def retried(operation, **arguments):
    for node in nodes * 100:
        with suppress(httpx.TransportError):
            reply = import_module(f"made.api.default.{operation}").sync_detailed(client=node, **arguments)
            if reply.parsed.ok:
                return reply.parsed.data
            if reply.parsed.error.code == "SESSION_EXPIRED":
                raise SessionExpired
            assert reply.status_code >= 500, reply
        time.sleep(0.2)  # before the retry: an election may be under way
    raise TimeoutError(operation)


def work(session, value):
    def write(operation, body):
        return retried(operation, body=body, raftkit_session=session, raftkit_serial=str(next(serials)))

    if sys.argv[1] == "class":
        count = write("call_add", models.CallAddBody(item="py", count=1)).result
    else:
        written = write("post_write", models.WriteRequest(put=models.ExpiringPutRequest(key="py/a", value=value)))
        read = retried("get_kv_key", key="py/a")
        assert (read.value, read.revision) == (value, written.result.revision)
        count = write("post_increment", models.IncrementRequest(key="py/count")).value
    request = models.EnterRequest(session=session, serial=next(serials), name="lock/report", wait_ms=1000)
    while not (token := retried("post_places", body=request).token):
        pass
    assert retried("post_places_leave", body=models.LeaveRequest(session=session, place=request.serial)).existed
    return count, token


def open_session():
    return retried("post_sessions", body=models.OpenSessionRequest(ttl_ms=120_000)).session


session = open_session()
for line in sys.stdin:
    try:
        found = *work(session, line), False
    except SessionExpired:
        session = open_session()
        found = *work(session, line), True
    print(json.dumps(found), flush=True)
