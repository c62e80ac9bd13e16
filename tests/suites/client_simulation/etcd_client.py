"""A client of the etcd gateway. It has those calls of ``Client`` that the workloads on keys need, with the same types,
so that the same workloads and rules apply to both."""

import asyncio
import json
from base64 import b64decode, b64encode
from contextlib import contextmanager

import aiohttp

from raftkit_core.errors import (
    BadCommand,
    Compacted,
    LeaseNotFound,
    OutcomeUnknown,
    PreconditionFailed,
    TooManyKeys,
    Unreachable,
)
from raftkit_core.types.keys import (
    DeleteRange,
    DeleteResult,
    Grant,
    KeyRange,
    KeyRecord,
    Lease,
    LeaseStatus,
    PutRecord,
    RangeResult,
    Revoke,
)
from raftkit_core.types.kv import CompareAndSet, Delete, KeyList, KvEvent, Put
from raftkit_core.util.lasting_watch import LastingWatch

SILENCE_SECONDS = 12
"""The gateway reports the progress of a watch every 10 seconds."""
ERRORS = {3: BadCommand, 5: LeaseNotFound, 8: TooManyKeys, 11: Compacted, 14: OutcomeUnknown}
"""The error for each gRPC status code that the manual names."""


class StreamEnded(Unreachable):
    """The node itself has ended a watch with an error."""


class EtcdClient:
    def __init__(self, urls, timeout):
        self._urls = list(urls)
        self._timeout = timeout

    async def __aenter__(self):
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(), read_bufsize=2**26)
        return self

    async def __aexit__(self, *error):
        await self._session.close()

    async def execute(self, command, result_type):
        match command:
            case Put() | PutRecord():
                response = await self._post("kv/put", _put(command))
                return result_type(_revision(response), _previous_revision(response))
            case CompareAndSet():
                is_absent = {"target": "VERSION", "version": 0}
                test = is_absent if command.expected is None else {"target": "VALUE", "value": _text(command.expected)}
                body = {"compare": [_bounds(command.key) | test], "success": [{"request_put": _put(command)}]}
                if not (response := await self._post("kv/txn", body)).get("succeeded"):
                    raise PreconditionFailed
                return result_type(_revision(response), _previous_revision(response["responses"][0]["response_put"]))
            case Delete():
                response = await self._post("kv/deleterange", _bounds(command.key) | {"prev_kv": True})
                previous = [_record(each).revision for each in response.get("prev_kvs", ())]
                return result_type(_revision(response), sum(previous), changed=bool(previous))
            case DeleteRange():
                response = await self._post("kv/deleterange", _bounds(command.keys))
                return DeleteResult(_revision(response), int(response.get("deleted", 0)))
            case Grant():
                response = await self._post("lease/grant", {"TTL": command.ttl_ms // 1000})
                return Lease(int(response["ID"]), 1000 * int(response["TTL"]))
            case Revoke():
                return DeleteResult(_revision(await self._post("lease/revoke", {"ID": command.lease})))
        raise NotImplementedError(command)

    async def kv_range(self, query, consistency="linearizable", revision=None):
        options = {"limit": query.limit or 0, "revision": revision or 0, "serializable": consistency == "stale"}
        response = await self._post("kv/range", _bounds(query.keys) | options)
        records = tuple(map(_record, response.get("kvs", ())))
        return RangeResult(revision or _revision(response), records, int(response.get("count", 0)), "more" in response)

    async def kv_get(self, key, consistency):
        response = await self._post("kv/range", _bounds(key) | {"serializable": consistency == "stale"})
        return next(map(_record, response.get("kvs", ())), None)

    async def lease_keep_alive(self, lease):
        if "TTL" not in (await self._post("lease/keepalive", {"ID": lease}))["result"]:
            raise LeaseNotFound(f"lease {lease} has no time to live")

    async def lease_status(self, lease):
        response = await self._post("lease/timetolive", {"ID": lease})
        if (seconds := int(response.get("TTL", 0))) < 0:
            raise LeaseNotFound(f"lease {lease} has no time to live")
        return LeaseStatus(lease, 1000 * int(response["grantedTTL"]), 1000 * seconds)

    async def list_and_watch(self, prefix):
        """The list has only its revision. The watch raises ``Compacted`` if another cluster answers."""
        listed = await self._post("kv/range", _bounds(KeyRange.of_prefix(prefix)) | {"count_only": True})
        cluster_id, from_revision = listed["header"]["cluster_id"], _revision(listed) + 1

        async def batches():
            nonlocal from_revision
            options = {"start_revision": from_revision, "prev_kv": True, "progress_notify": True}
            body = {"create_request": _bounds(KeyRange.of_prefix(prefix)) | options}
            with self._next_node_after_failure() as url:
                async with asyncio.timeout(self._timeout):
                    response = await self._session.post(f"{url}/v3/watch", json=body)
                async with response:
                    while True:
                        async with asyncio.timeout(SILENCE_SECONDS):
                            document = json.loads(await response.content.readline() or "{}")
                        if (result := document.get("result")) is None:
                            raise (StreamEnded if document and response.ok else Unreachable)(str(document))
                        if result.get("canceled") or result["header"].get("cluster_id") != cluster_id:
                            raise Compacted("the watch was cancelled", oldest=int(result.get("compact_revision", 0)))
                        if events := result.get("events"):
                            from_revision = int(events[-1]["kv"]["mod_revision"]) + 1
                            yield list(map(_event, events, [*events[1:], None], strict=False))
                        elif not result.get("created"):
                            from_revision = _revision(result) + 1

        return KeyList((), _revision(listed)), LastingWatch(batches)

    async def _post(self, path, body):
        with self._next_node_after_failure() as url:
            async with asyncio.timeout(self._timeout), self._session.post(f"{url}/v3/{path}", json=body) as response:
                document = json.loads(await response.read())
            if response.status != 200:
                assert document["code"] in ERRORS, f"{path}: {document}"
                raise ERRORS[document["code"]](document["message"])
            return document

    @contextmanager
    def _next_node_after_failure(self):
        url = self._urls[0]
        try:
            yield url
        except (aiohttp.ClientError, OSError, OutcomeUnknown, Unreachable) as error:
            self._urls.remove(url)
            self._urls.append(url)
            if isinstance(error, StreamEnded):
                raise
            raise Unreachable(f"{url}: {error!r}") from error


def _text(data):
    return b64encode(data.encode() if isinstance(data, str) else data).decode()


def _bounds(keys):
    if isinstance(keys, str):
        return {"key": _text(keys)}
    return {"key": _text(keys.start or b"\0"), "range_end": _text(keys.end or b"\0")}


def _put(command):
    lease = getattr(command, "lease", 0)
    return {"key": _text(command.key), "value": _text(command.value), "lease": lease, "prev_kv": True}


def _previous_revision(response):
    return int(response.get("prev_kv", {}).get("mod_revision", 0))


def _revision(response):
    return int(response["header"].get("revision", 0))


def _record(kv):
    numbers = (int(kv.get(name, 0)) for name in ("mod_revision", "create_revision", "version", "lease"))
    return KeyRecord(b64decode(kv["key"]).decode(), b64decode(kv.get("value", "")), *numbers)


def _event(event, following):
    record = _record(event["kv"])
    return KvEvent(
        key=record.key,
        value=None if event.get("type") == "DELETE" else record.value,
        revision=record.revision,
        previous_revision=_previous_revision(event),
        more=following is not None and int(following["kv"]["mod_revision"]) == record.revision,
    )
