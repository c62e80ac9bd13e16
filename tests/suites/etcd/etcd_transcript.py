"""Sends seeded requests to a server of etcd's JSON API, and writes its responses in a form that all servers share.

That form differs from the original only in this:

- A revision is replaced by the number of changes up to it, and a lease id by the number of grants up to it.
- The ids and the term in a header are only checked to be there, and so is the remaining time of a lease.
- The two lists that etcd does not order, of leases and of a lease's keys, are sorted.
- The events of a watch are one list, however they were grouped into documents.
"""

import base64
import json
from bisect import bisect_right
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from http.client import HTTPConnection
from pprint import pformat
from typing import Any, NamedTuple

from suites.etcd.etcd_requests import KEYS, NO_END, Body, History, Lease, Requests, Revision

REQUESTS_PER_NODE = 50
"""After this many requests, the client turns to the next node."""
REQUESTS_PER_WATCH = 400
"""After this many requests, the events of all open watches are read."""
NEVER_GRANTED = 1
"""A lease id below all that a server grants."""
FUTURE = 2**60
TIMEOUT_SECONDS = 60


class Exchange(NamedTuple):
    path: str
    request: Body
    status: int
    response: Any


class _Watch(NamedTuple):
    request: Body
    connection: HTTPConnection
    lines: Iterator[bytes]


def transcript(ports: Sequence[int], seed: int, count: int) -> Generator[Exchange]:
    """Send ``count`` random requests to an empty server, and some more to read their watches to the end."""
    with closing(_Client(ports, seed)) as client:
        yield client.ask("kv/put", {"key": KEYS[0]})
        for number in range(count):
            if number % REQUESTS_PER_NODE == 0:
                yield client.turn_to(ports[number // REQUESTS_PER_NODE % len(ports)])
            if number % REQUESTS_PER_WATCH == 0:
                yield from client.finish_watches()
                yield client.watch_everything()
            yield from client.ask_anything()
        yield from client.finish_watches()


def assert_equal(expected: Sequence[Exchange], actual: Generator[Exchange]) -> None:
    with closing(actual):
        for number, (ours, theirs) in enumerate(zip(actual, expected, strict=True)):
            assert ours == theirs, (
                f"exchange {number} differs: {ours.path}\n{pformat(ours.request)}\n"
                f"etcd: {theirs.status}\n{pformat(theirs.response)}\nraftkit: {ours.status}\n{pformat(ours.response)}"
            )


class _Client:
    def __init__(self, ports: Sequence[int], seed: int) -> None:
        self._ports = ports
        self._history = History()
        self._requests = Requests(seed, self._history)
        self._connection = HTTPConnection("127.0.0.1", ports[0], timeout=TIMEOUT_SECONDS)
        self._watches: list[_Watch] = []
        self._revisions: list[int] = []
        """The server's revision of each change."""
        self._leases = [NEVER_GRANTED]

    def close(self) -> None:
        self._connection.close()
        for watch in self._watches:
            watch.connection.close()

    def turn_to(self, port: int) -> Exchange:
        """Continue at another node. After a linearizable read, it has every change so far."""
        self._connection.close()
        self._connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)
        return self.ask("kv/range", {"key": b"\0", "range_end": NO_END})

    def ask_anything(self) -> Iterator[Exchange]:
        path, body = self._requests.next()
        if path == "watch":
            yield self.watch(body)
        elif path == "kv/compaction":
            # etcd looks up a previous record when it sends an event, so a compaction would race with open watches.
            yield from self.finish_watches()
            yield self.compact(body)
            yield self.watch_everything()
        elif path.endswith("revoke"):
            # The response to a revocation does not say whether keys were deleted, so ask for them first.
            before = self.ask("lease/timetolive", body | {"keys": True})
            yield before
            yield self.ask(path, body, deletes_keys="keys" in before.response)
        else:
            yield self.ask(path, body)

    def ask(self, path: str, body: Body, *, deletes_keys: bool = False) -> Exchange:
        self._send(self._connection, path, body)
        response = self._connection.getresponse()
        document, history = json.loads(response.read()), self._history
        if response.status == 200:
            if deletes_keys or path == "kv/put" or _shows_a_change(document):
                self._revisions.append(int(document["header"]["revision"]))
                history.changes += 1
            if path == "lease/grant":
                self._leases.append(int(document["ID"]))
                history.leases += 1
                history.live_leases.append(history.leases)
            if path.endswith("revoke"):
                history.live_leases.remove(body["ID"].order)
        return Exchange(path, body, response.status, self._shared_form(document))

    def compact(self, body: Body) -> Exchange:
        """Send a compaction to every node, because raftkit's nodes do not pass it on."""
        exchange = self.ask("kv/compaction", body)
        for port in set(self._ports) - {self._connection.port}:
            with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
                connection.request("POST", "/v3/kv/compaction", json.dumps(self._server_form(body)).encode())
                assert connection.getresponse().status == exchange.status
        if exchange.status == 200:
            self._history.compacted = body["revision"].order
        return exchange

    def watch_everything(self) -> Exchange:
        return self.watch({"create_request": {"key": b"\0", "range_end": NO_END, "prev_kv": True}})

    def watch(self, body: Body) -> Exchange:
        request = body["create_request"]
        is_compacted = False
        if "start_revision" in request:  # the future has no revisions that two servers agree on
            start = min(request["start_revision"].order, self._history.changes)
            if start == self._history.compacted:  # etcd has lost the deletions and previous records of this revision
                del request["start_revision"]
            else:
                request["start_revision"], is_compacted = Revision(start), start < self._history.compacted
        connection = HTTPConnection("127.0.0.1", self._connection.port, timeout=TIMEOUT_SECONDS)
        self._send(connection, "watch", body)
        response = connection.getresponse()
        lines = iter(response.readline, b"")
        documents = [json.loads(next(lines))]
        if is_compacted and "canceled" not in documents[0]["result"]:
            documents.append(json.loads(next(lines)))
            connection.close()
        else:
            self._watches.append(_Watch(request, connection, lines))
        return Exchange("watch", body, response.status, self._shared_form(documents))

    def finish_watches(self) -> Iterator[Exchange]:
        """Put and delete a key of each watch, read its events up to those two, and close it."""
        while self._watches:
            request, connection, lines = self._watches[-1]
            if (key := next((key for key in KEYS if _covers(request, key)), None)) is not None:
                yield self.ask("kv/put", {"key": key})
                yield self.ask("kv/deleterange", {"key": key})
                last = self._revisions[-2 if ("NODELETE", 1) in request.get("filters", ()) else -1]
                yield Exchange("events", request, 200, self._events_up_to(last, lines))
            connection.close()
            self._watches.pop()

    def _events_up_to(self, last: int, lines: Iterator[bytes]) -> list[Any]:
        events: list[Any] = []
        seen = 0
        while seen < last:
            result = json.loads(next(lines))["result"]
            revisions = [int(event["kv"]["mod_revision"]) for event in result["events"]]
            assert seen < revisions[0], "the events of one revision must be in one document"
            seen = revisions[-1]
            assert seen <= int(result["header"]["revision"])
            events += [(result.get("watch_id"), self._shared_form(event)) for event in result["events"]]
        return events

    def _send(self, connection: HTTPConnection, path: str, body: Body) -> None:
        connection.request("POST", f"/v3/{path}", json.dumps(self._requests.spelled(self._server_form(body))).encode())

    def _server_form(self, part: Any) -> Any:
        match part:
            case dict():
                return {name: self._server_form(value) for name, value in part.items()}
            case list():
                return [self._server_form(item) for item in part]
            case bytes():
                return base64.b64encode(part).decode()
            case Revision(order):
                return self._revisions[order - 1] if order <= len(self._revisions) else FUTURE
            case Lease(order):
                return self._leases[order]
        return part

    def _shared_form(self, part: Any) -> Any:
        if isinstance(part, list):
            return [self._shared_form(item) for item in part]
        if not isinstance(part, dict):
            return part
        shared = {name: self._shared_field(name, value) for name, value in part.items()}
        if "grantedTTL" in shared:
            shared["TTL"] = 0 <= int(shared["grantedTTL"]) - _integer(shared["TTL"]) < 3000
        if "version" in shared:
            value = base64.b64decode(shared.get("value", ""))
            self._history.records[shared["key"]] = shared | {"value": value, "version": _integer(shared["version"])}
        return shared

    def _shared_field(self, name: str, value: Any) -> Any:
        match name:
            case "cluster_id" | "member_id" | "raft_term":
                return _integer(value) > 0
            case "revision":
                return Revision(bisect_right(self._revisions, _integer(value)))
            case "create_revision" | "mod_revision" | "compact_revision":
                order = bisect_right(self._revisions, _integer(value))
                return (
                    Revision(order) if self._revisions[order - 1] == int(value) else f"no change has revision {value}"
                )
            case "lease" | "ID":
                return Lease(self._leases.index(int(value))) if _integer(value) in self._leases else f"unknown {value}"
            case "key":
                return base64.b64decode(value, validate=True)
            case "keys":
                return sorted(value)
            case "leases":
                return sorted(self._shared_form(value), key=str)
        return self._shared_form(value)


def _integer(value: Any) -> int:
    assert isinstance(value, str), f"{value!r} must be a string"
    return int(value)


def _shows_a_change(response: Body) -> bool:
    return "deleted" in response or any(
        kind == "response_put" or _shows_a_change(inner)
        for operation in response.get("responses", ())
        for kind, inner in operation.items()
    )


def _covers(keys: Body, key: bytes) -> bool:
    end = keys.get("range_end")
    return key == keys["key"] if end is None else keys["key"] <= key and (end == NO_END or key < end)
